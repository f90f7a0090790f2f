"""Mutations of the votes of a replica with a torn front file. Each must be caught by a seed."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a replica that may have lost entries votes like any other": [
        (
            "the rule for votes is dropped",
            "raft/core.py",
            [("return self.doubt is None or self.doubt.allows(last_index, last_term)", "return True")],
        ),
        (
            "any log will do once the voters are heard",
            "raft/doubt.py",
            [("return is_longest and not self._unheard_voters()", "return not self._unheard_voters()")],
        ),
        (
            "a second restart forgets the doubt",
            "replica/disk_work.py",
            [(" and self._core.doubt is None and not self.is_busy:", " and not self.is_busy:")],
        ),
        (
            "a torn file raises no doubt",
            "storage/front_recovery.py",
            [("may_lack_commit=last_number == last_sound_number", "may_lack_commit=False")],
        ),
    ],
}
