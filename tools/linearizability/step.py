"""The unit that the checker orders: the effect of one operation on one key."""

import enum
from typing import NamedTuple

from tools.linearizability.history import Operation


class Mark(enum.Enum):
    """What a step may expect or leave, and a cell may have at first, other than a value or None (no value)."""

    ANY = "expects nothing in particular"
    PRESENT = "expects some value"
    KEEP = "leaves what it finds"
    UNKNOWN = "holds nobody knows what"


class Step(NamedTuple):
    """The effect of one operation on one key.

    A reading step leaves Mark.KEEP, and expects a value or None. Only writes may expect a Mark. An optional step may
    never have taken effect; it is a write, and expects Mark.ANY. If the outcome of an operation is unknown, `returned`
    is infinite, because it may still take effect.
    """

    called: float
    returned: float
    expects: bytes | Mark | None
    leaves: bytes | Mark | None
    source: Operation | None = None
    optional: bool = False
