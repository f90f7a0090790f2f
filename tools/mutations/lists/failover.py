"""Mutations of failover after a closed connection, and of the clients' failover from a silent leader."""

from tools.mutations.mutation import ByTitle

_CORE, _SUSPICION, _CLIENT = "raft/core.py", "raft/suspicion.py", "client/core/failover.py"

MUTATIONS: ByTitle = {
    "an election that a healthy leader did not need": [
        (
            "any closed connection raises suspicion",
            _CORE,
            [(" and peer == self.leader:\n            self.suspicion", ":\n            self.suspicion")],
        ),
        ("the suspect is asked for its PreVote", _CORE, [("{self.member, suspicion.leader}", "{self.member}")]),
        ("a reconnected leader stays a suspect", _CORE, [("and peer == self.suspicion.leader:", "and False:")]),
        (
            "the next leader inherits the suspicion",
            _CORE,
            [
                (
                    "        if leader is not None:\n            self.suspicion = None\n",
                    "        if leader is not None:\n",
                )
            ],
        ),
        (
            "reconnections do not reach Raft",
            "node/transport/peers.py",
            [("        self.events.incoming_changed(member, True)\n", "")],
        ),
    ],
    "a failover that waits for a timeout": [
        ("votes are ignored while the suspect's timer runs", _CORE, [("() and self.suspicion is None", "()")]),
        ("a follower grants a PreVote to a lower rank", _CORE, [("            and not outranks\n", "")]),
        ("the highest rank does not ask again", _CORE, [("elif suspicion is not None and outranks:", "elif False:")]),
        ("a learner outranks voters", _CORE, [("self._may_campaign() and suspicion.outranks", "suspicion.outranks")]),
        ("a suspicion never expires", _SUSPICION, [("self._state.ticks >= self._expiry_tick", "False")]),
        ("a split vote waits for a timeout", _SUSPICION, [(" or is_split\n", "\n")]),
        ("a candidate gives up on outstanding votes", _SUSPICION, [(" and votes.keys() >= set(rivals)", "")]),
        (
            "closed connections do not reach Raft",
            "node/transport/peers.py",
            [("        self.events.incoming_changed(member, False)\n", "")],
        ),
    ],
    "a client that follows the wrong leader": [
        ("a new leader is not pushed", "server/leader_news.py", [("in list(self._subscribers):", "in ():")]),
        ("a client leaves a leader that is only slow", _CLIENT, [("if replica != leader and link", "if link")]),
        ("a client acts on one report repeatedly", _CLIENT, [("self._abandoned_in.get(link, 0) < term", "term")]),
    ],
}
