"""Mutations of joint consensus, and of the safeguards around `--alone`."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a joint quorum that lacks a majority of one voter set": [
        (
            "a majority of either voter set elects",
            "raft/configuration.py",
            [("return all(2 * len(voters.intersection", "return any(2 * len(voters.intersection")],
        ),
        (
            "a majority of either voter set commits",
            "raft/leadership.py",
            [("index = min(durable)", "index = max(durable)")],
        ),
        (
            "only the new voters confirm reads",
            "raft/read_index.py",
            [("confirmed = min(confirmed, quorum_value(acked))", "confirmed = quorum_value(acked)")],
        ),
    ],
    "a joint transition that starts or ends at the wrong time": [
        (
            "a joint configuration is left before it is committed",
            "raft/leadership.py",
            [
                (
                    "or state.last_configuration_index > state.commit_index",
                    "or (state.last_configuration_index > state.commit_index and not state.configuration.is_joint)",
                )
            ],
        ),
        (
            "a joint configuration starts from other voters",
            "raft/configuration.py",
            [("return other.voter_sets[0] == self.voters", "return True")],
        ),
        (
            "a postponed second entry is never appended",
            "raft/leadership.py",
            [("        self._leave_joint()  # It is postponed during a leadership transfer.\n", "")],
        ),
        (
            "a joint configuration counts as stable",
            "raft/state.py",
            [(" and not self.configuration.is_joint", "")],
        ),
    ],
    "a membership change that depends on a dead machine": [
        ("a learner never campaigns", "raft/core.py", [("self._blocks_election = True", "pass")]),
        ("a dead learner gets a vote", "raft/pending_change.py", [("promoted <= alive and ", "")]),
        (
            "an earlier heartbeat shows that a learner is alive",
            "raft/pending_change.py",
            [("each.acked_round >= self.round", "each.acked_round >= self.round - 1")],
        ),
        (
            "the voters shrink to a dead quorum",
            "raft/pending_change.py",
            [(" and self.configuration.is_quorum(alive)", "")],
        ),
        (
            "a joint transition to an even number of voters",
            "raft/replacement.py",
            [("if target != voters and len(target) % 2 else", "if target != voters else")],
        ),
        (
            "a removed machine exits before it is replaced",
            "server/clustered.py",
            [("isinstance(why, Removed) and not self._is_handing_over()", "isinstance(why, Removed)")],
        ),
    ],
    "a needless election timeout after a leader without a vote": [
        (
            "a leader without a vote makes no offer",
            "raft/leadership.py",
            [("state.send_now(TimeoutNow, able[0])", "pass")],
        ),
        (
            "a leader without a vote makes its offer to a voter that lags",
            "raft/leadership.py",
            [(" if self.progress[voter].match_index >= index]", "]")],
        ),
    ],
    "silent damage after a forced new cluster": [
        (
            "a former majority keeps running",
            "node/transport/peer_link.py",
            [("self._links.events.removed(why)", "pass")],
        ),
        (
            "the former addresses are not polled",
            "manager/serving.py",
            [("        self._node.former.start_polling()\n", "")],
        ),
        (
            "part of a transaction is served without consent",
            "machine/force_new_cluster.py",
            [("len(servers) > 1 and not allow_partial", "False")],
        ),
    ],
}
