"""Bugs of kinds that other Raft stores have reported. The random seeds alone must catch each."""

from tools.mutations.mutation import ByTitle

ABORT = "_resolve(calls, RESOLVE_ABORT, transaction, participants)"
EXTEND = "self._extend(self._first_grant(), ops.now(), ops)"
MUTATIONS: ByTitle = {
    "a bug that another store has had": [
        (
            "a truncated configuration stays in force",
            "raft/state.py",
            [("while self.configurations[-1][0] >= first:", "while False:")],
        ),
        (
            "a membership change begins before the leader's first entry is committed",
            "raft/leadership.py",
            [("            or state.commit_index < self._term_start_index\n", "")],
        ),
        (
            "a write that is in the log is answered with NotLeader",
            "replica/proposals.py",
            [("self.notify(callback, unknown)", "self.notify(callback, not_logged)")],
        ),
        (
            "the read quorum of an even group is one short",
            "raft/read_index.py",
            [("quorum_value(acked))", "sorted(acked)[len(acked) // 2])")],
        ),
        (
            "the history of watches survives a snapshot",
            "state/state_machine.py",
            [("self.history.clear(last_applied,", "self.history.count or self.history.clear(last_applied,")],
        ),
        (
            "a lease's keys expire in the order of their hashes",
            "state/leases.py",
            [("for key in list(reversed(lease.keys)):", "for key in set(lease.keys):")],
        ),
        (
            "a held acknowledgement of an old term goes to the new leader",
            "raft/following.py",
            [(" and held.to == leader and held.term == state.term", "")],
        ),
        (
            "a follower refuses entries that begin before its own snapshot",
            "raft/following.py",
            [("if previous < state.commit_index:", "if log.first_index - 1 <= previous < state.commit_index:")],
        ),
        (
            "a configuration survives the snapshot that discards its entry",
            "raft/following.py",
            [(" if at > last_index] if self._keeps_suffix else []", " if at > last_index]")],
        ),
        (
            "a cancelled transaction aborts after its commit was sent",
            "client/coordination/two_phase.py",
            [("calls.give_up(commit)\n", f"calls.give_up(commit)\n        {ABORT}\n")],
        ),
        (
            "a lock's waiter waits for later tickets",
            "client/coordination/locks.py",
            [("WaitingQueue(name, ticket, ticket, ", "WaitingQueue(name, last, ticket, ")],
        ),
        (
            "a restart forgets a configuration that is not committed",
            "raft/state.py",
            [("= list(configurations)", "= [each for each in configurations if each[0] <= self.commit_index]")],
        ),
        (
            "a backup ignores the transactions that are prepared after its views have opened",
            "operate/backups/remote_view.py",
            [("    def _reading(", "    _validated_keys = ()\n\n    def _reading(")],
        ),
        (
            "a participant that only reads is not stored",
            "state/prepared.py",
            [('self._change(b"p" + txn.', 'txn.changes and self._change(b"p" + txn.')],
        ),
        (
            "taking a lock counts as a renewal",
            "client/coordination/locks.py",
            [("await self._ensure_valid(self._first_grant(), ops)", f"not {EXTEND}")],
        ),
        (
            "a watch skips the changes beyond those that one response scans",
            "server/watches.py",
            [("if found or scanned is not None:", "if found:")],
        ),
    ],
}
REBUILDS: ByTitle = {
    "a bug that another store has had": [
        (
            "a rebuild is not resumed after a crash",
            "node/healer.py",
            [(' or (record.found if record is not None and self.is_replacing else ""):', ":")],
        ),
    ],
}
SPLITS: ByTitle = {
    "a bug that another store has had": [
        (
            "a split forgets the deletions during its copy",
            "server/split/split_copy.py",
            [("if start <= key and (end is None", "if value is not None and start <= key and (end is None")],
        ),
    ],
}
