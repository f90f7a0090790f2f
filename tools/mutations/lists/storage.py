"""Mutations of the storage layer."""

from tools.mutations.mutation import ByTitle

COMMITTED = """            with txn.cursor(db=self._log_table) as cursor:
                if first_kept > self._first_stored:
"""
INSTALLED = """        with self.file.commit() as txn:
            self._meta_table.put_meta(txn, self._meta_with(head))
"""

RAISE_LAYOUT = "        self._raise_layout(self._layout_for(batch))\n"

MUTATIONS: ByTitle = {
    "LMDB opened with sync=False": [("LMDB with sync off", "data_file.py", [(" sync=sync,", " sync=False,")])],
    "LMDB opened with metasync=False": [
        ("LMDB with metasync off", "data_file.py", [("metasync=sync", "metasync=False")])
    ],
    "an applied index without the data": [
        (
            "applied index written without its pairs",
            "flush.py",
            [("(PAIRS, batch.pairs)", "(PAIRS, {})")],
        ),
        (
            "applied index written a commit before its pairs",
            "durable.py",
            [
                (
                    COMMITTED,
                    "            self._meta_table.put_meta(txn, meta)\n        with self.file.commit() as txn:\n"
                    + COMMITTED,
                ),
            ],
        ),
    ],
    "sessions missing from a snapshot": [
        (
            "sessions missing from a snapshot",
            "snapshot.py",
            [("enumerate(tables) for", "enumerate([*tables][:1]) for")],
        ),
    ],
    "a snapshot's index taken from memory": [
        (
            "snapshot's index taken from memory",
            "durable_reads.py",
            [
                (
                    "        meta = self._meta_table.meta(txn)\n",
                    "        meta = self._meta\n",
                )
            ],
        ),
    ],
    "a snapshot not atomic with log and meta": [
        (
            "snapshot switched on before log and meta",
            "durable.py",
            [
                (
                    INSTALLED,
                    "        old, new = self._meta, self._meta_with(head)\n"
                    "        half = Meta(old.snapshot_index, old.snapshot_term, old.applied_index, new.generation,\n"
                    "            old.log_generation, old.configuration, old.applied_configuration)\n"
                    "        with self.file.commit() as txn:\n"
                    "            self._meta_table.put_meta(txn, half)\n" + INSTALLED,
                )
            ],
        ),
        (
            "log switched before the snapshot's pairs",
            "durable.py",
            [
                (
                    INSTALLED,
                    "        old, new = self._meta, self._meta_with(head)\n"
                    "        half = Meta(new.snapshot_index, new.snapshot_term, new.applied_index, old.generation,\n"
                    "            new.log_generation, new.configuration, new.applied_configuration)\n"
                    "        with self.file.commit() as txn:\n"
                    "            self._meta_table.put_meta(txn, half)\n" + INSTALLED,
                )
            ],
        ),
    ],
    "a snapshot that drops a suffix of the log that it should keep": [
        (
            "installing empties the log although it holds the snapshot's last entry",
            "state.py",
            [("return self.term_of(head.last_index) == head.last_term", "return False")],
        ),
    ],
    "the log cut past the applied index on disk": [
        (
            "log cut beyond the durable applied index",
            "state.py",
            [
                ("        target = min(wanted, self.applied_index)", "        target = min(wanted, self.last_index)"),
                ("<= batch.compact_to <= self.applied_index", "<= batch.compact_to <= last_index"),
            ],
        ),
    ],
    "the overlay that is being committed skipped in reads": [
        (
            "the overlay being committed skipped by Get",
            "overlay.py",
            [
                (
                    "        for overlay in (self._filling, self._frozen):\n            if",
                    "        for overlay in (self._filling,):\n            if",
                )
            ],
        ),
        (
            "the overlay being committed skipped by Scan",
            "overlay.py",
            [
                ("overlays = self._frozen, self._filling", "overlays = (self._filling,)"),
                (
                    "self._frozen, self._filling:\n            if overlay.values",
                    "[self._filling]:\n            if overlay.values",
                ),
            ],
        ),
    ],
    "a node of the old version on a newer directory": [
        (
            "layout raised after the commit",
            "durable.py",
            [
                (RAISE_LAYOUT, ""),
                (
                    "        self._first_stored = first_kept\n        if",
                    RAISE_LAYOUT + "        self._first_stored = first_kept\n        if",
                ),
            ],
        ),
        ("layout not raised before a write", "durable.py", [(RAISE_LAYOUT, "")]),
        ("layout not raised for a newer snapshot", "durable.py", [("self._raise_layout(head.level)", "pass")]),
    ],
}
