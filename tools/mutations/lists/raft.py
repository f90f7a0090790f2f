"""Mutations of the Raft core."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "the vote not persisted": [
        (
            "vote not persisted",
            "core.py",
            [
                (
                    "self._persisting = Persist(hard_state, ",
                    "self._persisting = Persist(hard_state and HardState(hard_state.term, None), ",
                ),
                (
                    "self.saved_hard_state = persist.hard_state",
                    "self.saved_hard_state = HardState(persist.hard_state.term, self.hard_state.voted_for)",
                ),
            ],
        ),
        (
            "vote not persisted (unless the term changed)",
            "core.py",
            [
                (
                    "if self.hard_state != self.saved_hard_state else None\n        taken",
                    "if self.hard_state.term != self.saved_hard_state.term else None\n        taken",
                ),
            ],
        ),
    ],
    "the term not persisted": [
        (
            "term not persisted",
            "core.py",
            [
                (
                    "hard_state = self.hard_state if self.hard_state != self.saved_hard_state else None\n",
                    ("hard_state = None\n        self.saved_hard_state = self.hard_state\n"),
                ),
            ],
        ),
    ],
    "the answer to a Vote sent before it is persisted": [
        (
            "vote reply before persist",
            "core.py",
            [
                (
                    "self.send(VoteReply, message.sender, granted=granted)",
                    "self.outbox.append(VoteReply(self.member, message.sender, self.term, granted))",
                ),
            ],
        ),
    ],
    "a follower that acknowledges before its fsync": [
        (
            "follower acks with the write under way",
            "core.py",
            [
                (
                    ("        if not may_take:\n            return None\n"),
                    ("        self._deliver(self.held)\n        if not may_take:\n            return None\n"),
                ),
            ],
        ),
        (
            "follower acks before its fsync",
            "following.py",
            [
                (
                    "state.send(AppendReply, leader, match_index)",
                    "state.send_now(AppendReply, leader, match_index)",
                ),
            ],
        ),
    ],
    "waiting reads kept over a change of the term": [
        (
            "pending reads kept over a term change",
            "core.py",
            [
                (
                    "            self._reads_refused += was_leading.reads.take_reads()\n",
                    "            self._kept = was_leading\n",
                ),
                (
                    "        self.leading = Leadership(self, self._step_down, self._release, self._last_round)\n",
                    (
                        "        self.leading = Leadership(self, self._step_down, self._release, self._last_round)\n"
                        '        if hasattr(self, "_kept"):\n'
                        "            self.leading.reads.rounds = self._kept.reads.rounds\n"
                        "            self.leading.reads.waiting = self._kept.reads.waiting\n"
                    ),
                ),
            ],
        ),
    ],
    "an amnesiac member that votes": [
        (
            "amnesiac member votes",
            "core.py",
            [
                (
                    ("if message.to != self.member:\n            return"),
                    ("if message.to.replica != self.member.replica:\n            return"),
                ),
            ],
        ),
        (
            "amnesiac member counts",
            "configuration.py",
            [
                (
                    "2 * len(voters.intersection(members)) > len(voters)",
                    "2 * len({each.replica for each in voters} & {each.replica for each in members}) > len(voters)",
                ),
            ],
        ),
    ],
    "a vote for a candidate whose log is behind": [
        (
            "no election restriction",
            "log.py",
            [("return (last_term, last_index) >= (self.last_term, self.last_index)", "return True")],
        ),
    ],
    "a PreVote of a lower term ignored silently": [
        (
            "PreVote ignores lower terms silently",
            "core.py",
            [
                (
                    (
                        "        elif isinstance(message, PreVote):\n"
                        "            self.send_now(PreVoteReply, message.sender, message.campaign_term, granted=False)\n"
                    ),
                    "",
                ),
            ],
        ),
    ],
    "a group that stops because all its disks are slow": [
        (
            "votes that took long to save come to nothing",
            "core.py",
            [
                (
                    "        if self.role is not Role.CANDIDATE:\n            self.role",
                    "        if True:\n            self.role",
                ),
            ],
        ),
        (
            "another election while the own vote is being saved",
            "core.py",
            [
                (" or (self.role is Role.CANDIDATE and self._is_persisting_vote):", ":"),
                (
                    "        if self._may_campaign() and not self._is_persisting_vote:\n",
                    "        if self._may_campaign():\n",
                ),
            ],
        ),
        (
            "another election while the others save their votes",
            "core.py",
            [
                ("_voting_ticks = 3 * min(self.stalled_ticks, SLOW_TICKS_MAX)", "_voting_ticks = 0"),
            ],
        ),
        (
            "leader gives way to disks that are as slow",
            "leadership.py",
            [
                ("- max(STALLED_TICKS, 2 * self._commit_ticks)", "- STALLED_TICKS"),
            ],
        ),
        (
            "leader takes followers that write for dead ones",
            "leadership.py",
            [("elif not state.peers_may_be_writing:", "else:")],
        ),
    ],
    "a follower that commits beyond the entries just confirmed": [
        (
            "follower commits beyond what was confirmed",
            "following.py",
            [
                (
                    "state.commit_to(min(message.commit_index, confirmed))",
                    "state.commit_to(min(message.commit_index, log.last_index))",
                ),
            ],
        ),
        (
            "heartbeat commits beyond the match index",
            "leadership.py",
            [
                ("commit_index = min(state.commit_index, progress.match_index)", "commit_index = state.commit_index"),
            ],
        ),
    ],
    "truncation without a conflict": [
        (
            "truncation without conflict",
            "following.py",
            [
                (
                    "if entry.index < log.first_index or log.term_of(entry.index) == entry.term:",
                    "if entry.index <= state.commit_index:",
                ),
            ],
        ),
        (
            "truncation of what follows an Append",
            "following.py",
            [
                (
                    ("        for entry in message.entries:\n            if entry.index <= log"),
                    (
                        "        if confirmed >= state.commit_index and confirmed < log.last_index:\n"
                        "            state.truncate(confirmed + 1)\n"
                        "        for entry in message.entries:\n"
                        "            if entry.index <= log"
                    ),
                ),
            ],
        ),
    ],
    "a snapshot that drops a suffix of the log that it should keep": [
        (
            "snapshot drops a log suffix it should keep",
            "following.py",
            [
                ("self._keeps_suffix = self._state.log.term_of(last_index) == last_term", "self._keeps_suffix = False"),
            ],
        ),
    ],
    "an entry of an old term committed by counting": [
        (
            "old-term entry committed by counting",
            "leadership.py",
            [
                (" and state.log.term_of(index) == state.term:", ":"),
            ],
        ),
    ],
    "the scan for what to commit stopped at an entry of an old term": [
        (
            "scan for commit stopped at an old-term entry",
            "leadership.py",
            [
                (
                    (
                        "        index = min(durable)\n"
                        "        if index > state.commit_index and state.log.term_of(index) == state.term:\n"
                        "            state.commit_to(index)"
                    ),
                    (
                        "        reached = min(durable)\n"
                        "        index = state.commit_index\n"
                        "        while index < reached and state.log.term_of(index + 1) == state.term:\n"
                        "            index += 1\n"
                        "        if index > state.commit_index:\n"
                        "            state.commit_to(index)"
                    ),
                ),
            ],
        ),
    ],
    "a leader that counts itself before its fsync": [
        (
            "leader counts itself before its fsync",
            "leadership.py",
            [
                ("matched.append(state.log.stable_index)", "matched.append(state.log.last_index)"),
                (
                    "        state.append_own(EntryKind.NOOP)\n",
                    ("        state.append_own(EntryKind.NOOP)\n        self.count_acknowledgements()\n"),
                ),
            ],
        ),
        (
            "leader of one counts itself before its fsync",
            "leadership.py",
            [
                (
                    "matched.append(state.log.stable_index)",
                    "matched.append(state.log.last_index if not self.progress else state.log.stable_index)",
                ),
                (
                    "        state.append_own(EntryKind.NOOP)\n",
                    ("        state.append_own(EntryKind.NOOP)\n        self.count_acknowledgements()\n"),
                ),
            ],
        ),
    ],
    "commit or match index going back on a reordered reply": [
        (
            "commit index goes back",
            "leadership.py",
            [
                ("if index > state.commit_index and state.log", "if state.log"),
                ("            state.commit_to(index)\n", "            state.commit_index = index\n"),
            ],
        ),
        (
            "match index goes back",
            "progress.py",
            [
                (
                    ("            return False\n        self.match_index = match_index"),
                    ("            pass\n        self.match_index = match_index"),
                ),
            ],
        ),
    ],
    "no no-op before ReadIndex": [
        (
            "no no-op before ReadIndex (not waited for)",
            "read_index.py",
            [
                (
                    " or (self.rounds and not overlaps) or commit_index < self._term_start_index:",
                    " or (self.rounds and not overlaps):",
                ),
            ],
        ),
        (
            "no no-op at election",
            "leadership.py",
            [
                (
                    "self._term_start_index = state.log.last_index + 1",
                    "self._term_start_index = state.log.last_index",
                ),
                ("        state.append_own(EntryKind.NOOP)\n", ""),
            ],
        ),
    ],
    "the number of a ReadIndex round used again": [
        (
            "ReadIndex round id reused",
            "read_index.py",
            [
                (
                    "        self.round += 1\n        self.rounds",
                    "        self.round = self.round or 1\n        self.rounds",
                ),
            ],
        ),
    ],
    "a read that joins a round already sent": [
        (
            "read joined to a round already sent",
            "read_index.py",
            [
                (
                    "        if not self.waiting or (self.rounds and not overlaps) or",
                    (
                        "        if self.rounds:\n"
                        "            self.rounds[-1][2].extend(self.waiting)\n"
                        "            self.waiting = []\n"
                        "            return\n"
                        "        if not self.waiting or"
                    ),
                ),
            ],
        ),
    ],
    "a read confirmed by a part of a long message": [
        (
            "part of a long message confirms a read",
            "core.py",
            [
                (
                    "self.send_now(HeartbeatReply, peer, round=NO_ROUND)",
                    "self.send_now(HeartbeatReply, peer, round=1 << 40)",
                )
            ],
        ),
    ],
    "a leader that is cut off and never steps down": [
        (
            "leader cut off never steps down",
            "leadership.py",
            [
                ("if state.configuration.is_quorum({*self._active_peers(), state.member}):", "if True:"),
            ],
        ),
    ],
    "the end of a persist taken by index without term": [
        (
            "persist completion by index without term",
            "log.py",
            [
                (" and self.term_of(last_index) == term:", ":"),
            ],
        ),
        (
            "persist completion by index without term or taken index",
            "log.py",
            [
                (
                    "if self.stable_index < last_index <= self.taken_index and self.term_of(last_index) == term:",
                    "if self.stable_index < last_index:",
                ),
            ],
        ),
    ],
}
