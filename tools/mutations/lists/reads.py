"""Reads that ignore a step of a split or of a two-phase commit. The seeds' probes must catch each."""

from tools.mutations.mutation import ByTitle

COMMITS: ByTitle = {
    "a read sees all of a committed transaction": [
        (
            "a scan or a backup takes a locked range for unchanged",
            "server/watches.py",
            [("check_free(fsm.prepared, *_validated(request, authoriser))", "pass")],
        ),
        (
            "a backup takes a range for unchanged if it stays locked",
            "operate/backups/remote_view.py",
            [("about to change them.\n            return False", "about to change them.\n            return True")],
        ),
        (
            "an export of one partition ignores locks",
            "server/backups.py",
            [("if self._lock_waits.prepared.transactions:", "if False:")],
        ),
        (
            "get_versioned ignores locks",
            "server/commands/gets.py",
            [("check_free(service.lock_waits.prepared, key_range(key))  # A prepared write", "# A prepared write")],
        ),
        (
            "a read of a TTL ignores locks",
            "server/commands/gets.py",
            [("check_free(service.lock_waits.prepared, key_range(key))  # a prepared TTL", "# a prepared TTL")],
        ),
        (
            "a page ignores locks",
            "server/commands/scans.py",
            [("check_free(self._service.lock_waits.prepared, keys)", "pass")],
        ),
    ],
}
SPLITS: ByTitle = {
    "a read takes a key from its owner": [
        (
            "get_many reads keys that a split has moved away",
            "server/commands/gets.py",
            [("elif ownership is not EVERYTHING and ownership.range_of(key) is None:", "elif False:")],
        ),
        (
            "a page goes on into the keys that a split has moved away",
            "server/commands/scans.py",
            [("        return owned\n", "        return KeyRange(owned.start, None)\n")],
        ),
    ],
}
