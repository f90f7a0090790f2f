"""Mutations of access control that the simulator must catch without the help of any test."""

from tools.mutations.lists import access, rights_table
from tools.mutations.mutation import ByTitle

_GROUPS = (*access.MUTATIONS.values(), *rights_table.MUTATIONS.values())
_ALL = {mutation[0]: mutation for group in _GROUPS for mutation in group}
MUTATIONS: ByTitle = {
    "a wrong decision while rights change": [
        _ALL[name]
        for name in (
            "an open connection keeps its rights",
            "a command returns before the groups have the table",
            "a restart forgets the table",
            "a revocation keeps the keys for the next invitation",
            "the keys of a Read are not checked",
            "the retry of an executed write is denied",
            "a revoked holder's lock ends early",
        )
    ],
}
