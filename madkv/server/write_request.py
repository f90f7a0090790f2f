"""A client's writes on their way through `madkv.server.writing`."""

from collections.abc import Callable

import attrs

from madkv.server.slow_calls import Detours
from madkv.state.operations import Outcome
from madkv.wire.writes import Writes

WritesEncoder = Callable[[bytes, list[Outcome]], bytes]
"""A function that encodes the response to writes, given their tag and outcomes."""
NO_TURNS: dict[int, int] = {}


@attrs.define(eq=False)
class WriteRequest:
    """The writes of one message, from its arrival to its response."""

    tag: bytes
    """Empty if the client wants no response."""
    writes: Writes
    encode: WritesEncoder
    turns: dict[int, int] = NO_TURNS
    """Maps sequence numbers to the turns that these writes themselves belong to."""
    began: float = 0.0
    detours: Detours = ()
