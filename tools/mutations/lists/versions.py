"""Bugs in versions, positions, followers and ordered keys. The random seeds alone must catch each."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "replicas have equal counters, versions and tombstones": [
        (
            "tombstones are not stored",
            "state/state_machine.py",
            [("        rows.update(self.pairs.tombstones.take_changes())\n", "")],
        ),
    ],
    "versions rise, and put_if compares them": [
        (
            "a write takes no number",
            "state/versions.py",
            [("self.leases.token = version = self.leases.token + 1", "version = self.leases.token + 1")],
        ),
        (
            "a check accepts a later version",
            "state/executor.py",
            [("holds = check.holds_for_number(version)", "holds = int.from_bytes(check.digest) <= version")],
        ),
    ],
    "a resumed watch ends with the store's pairs, and repeats no write": [
        (
            "a delete leaves no tombstone",
            "state/versions.py",
            [("self.tombstones.add(key, self.leases.token, version == EXPIRED)", "pass")],
        ),
        (
            "a catch-up repeats the write at its position",
            "state/versions.py",
            [("(version + 1).to_bytes(8)", "version.to_bytes(8)")],
        ),
        (
            "a position within a page claims all of it",
            "client/coordination/group_watch.py",
            [('page.before if key is page.pairs[-1][0] else key + b"\\0"', "page.before")],
        ),
    ],
    "nothing is skipped silently, and each start marker has a cause": [
        (
            "a watch resumes from a history that has lost changes",
            "server/watches.py",
            [("fsm.history.number_horizon <= request.since <= ", "request.since <= ")],
        ),
        (
            "a watch with a position starts over after a gap",
            "client/coordination/group_watch.py",
            [("elif self._progress.can_resume:", "elif False:")],
        ),
    ],
    "competing followers handle each change once": [
        (
            "a follower does not compare the stored position",
            "client/coordination/following.py",
            [("if await _result(txn.get(self.name)) != batch.stored:", "if False:")],
        ),
    ],
    "no ordered key appears below one that was seen": [
        (
            "an ordered key has its lowest digit first",
            "wire/versions.py",
            [('b"%b%019d" % (prefix, version)', 'prefix + b"0" + (b"%018d" % version)[::-1]')],
        ),
    ],
}
SPLITS: ByTitle = {
    "a resumed watch ends with the store's pairs, and repeats no write": [
        (
            "a split leaves the tombstones behind",
            "state/handover.py",
            [("pairs.tombstones.add(*tombstone)", "pass")],
        ),
        (
            "a split forgets the versions",
            "state/handover.py",
            [("pairs.adopt(key, value, two)", "pairs.adopt(key, value, 0)")],
        ),
    ],
}
