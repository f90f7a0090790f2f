"""Mutations of the order in which a read view's records are saved, read and committed."""

from tools.mutations.mutation import ByTitle

VIEWS, DURABLE = "storage/read_views.py", "storage/durable.py"
SAVE = "        self.views.save(self.txn, table, changes)\n"
READ_LIVE = "        with reading(self._file.path), self._transaction() as txn:\n"
READ_SAVED = "saved, after_saved = part.saved.step(start, following, bytes_max)\n"
STEP = "            step = self._step(part, part.position, bytes_max)\n"

MUTATIONS: ByTitle = {
    "a read view that mixes two commits": [
        ("records are saved after the change", "storage/flush.py", [(SAVE, ""), (".get))\n", ".get))\n" + SAVE)]),
        (
            "records are saved after the commit",
            VIEWS,
            [
                ("view.save(txn, table, changes)\n\n", "self.old = self.file.environment.begin()\n\n"),
                (
                    "            view.release_transaction(committed)\n",
                    "            for each in committed if view._first_txn is None else ():\n"
                    "                view.save(self.old, *each)\n"
                    "            view.release_transaction(committed)\n",
                ),
            ],
        ),
        (
            "the saved records are read before the live ones",
            VIEWS,
            [
                (READ_SAVED, "saved = [row for row in saved if row[0] < following]\n"),
                (READ_LIVE, "        saved, after_saved = part.saved.step(start, END, bytes_max)\n" + READ_LIVE),
            ],
        ),
        (
            "the position advances before the step",
            VIEWS,
            [
                (
                    STEP,
                    "            start, part.position = part.position, END\n" + STEP.replace("part.position", "start"),
                )
            ],
        ),
        ("the key at the position is not saved", VIEWS, [("key >= part.position", "key > part.position")]),
        ("a second change is saved too", VIEWS, [("part.saved.lacking(keys)", "list(keys)")]),
        ("a commit in progress is ignored", VIEWS, [("if not self._committing:", "if True:")]),
        (
            "a missed commit is not saved",
            VIEWS,
            [("view.release_transaction(committed)", "view.release_transaction([])")],
        ),
        ("a step passes saved records", VIEWS, [("min(following, after_saved)", "following")]),
        ("nothing spills", VIEWS, [("part.saved.spill()", "pass")]),
        (
            "an audit misses the commit in progress",
            "storage/sums.py",
            [("self._unseen |= table_sum.committing", "pass")],
        ),
        ("a view outlives its table", DURABLE, [('self.read_views.close_all("a snapshot', 'str("a snapshot')]),
    ],
}
