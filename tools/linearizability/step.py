"""The unit that the checker orders: the effect of one operation on one key."""

import enum
from typing import NamedTuple

from tools.linearizability.history import Operation


class Mark(enum.Enum):
    """Special values that can appear in a step's `expects` and `leaves`, or as the initial content, in addition to
    bytes and None (absent).
    """

    ANY = "matches any content"
    PRESENT = "matches any value but not absence"
    KEEP = "leaves the content unchanged"
    UNKNOWN = "unknown initial content"


class Step(NamedTuple):
    """The effect of one operation on one key.

    A read leaves Mark.KEEP and expects a value or None; only writes may expect a Mark. An optional step is a write that
    may never have taken effect, and expects Mark.ANY. If the outcome is unknown, `returned` is infinite, because the
    operation may still take effect.
    """

    called: float
    returned: float
    expects: bytes | Mark | None
    leaves: bytes | Mark | None
    source: Operation | None = None
    optional: bool = False
