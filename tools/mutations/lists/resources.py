"""Mutations that leave a reader slot, a read view or a watch's place to the garbage collector or to a timeout."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a scarce resource that is released late": [
        (
            "a finished backup stays in a reference cycle",
            "server/backups.py",
            [("self.view.close()", "self.view.close()\n            self.itself = self")],
        ),
        (
            "a closed reader keeps its transaction",
            "storage/reader.py",
            [("            self.get = self.cursor = self.stat = _closed\n", "")],
        ),
        (
            "a backup may take the replica's reader slot",
            "storage/durable_reads.py",
            [("cannot take it.\n        self._read()\n", "cannot take it.\n")],
        ),
        (
            "a cancelled watch keeps its place",
            "client/coordination/watches.py",
            [("            if self._reader is reader:\n                self._cancel_polls()\n", "")],
        ),
    ],
}
