"""The encoding of Write and Read responses: one outcome per write or key, in request order.

The data starts with one kind byte per outcome. Each value and error follows as its length (4 bytes, big-endian) and its
data. An error is encoded as the box that would answer a single request. The line client loads this module at start-up,
so it imports almost nothing.
"""

from collections.abc import Sequence

from madkv.errors import Locked, MadKVError, ProtocolError
from madkv.limits import VALUE_BYTES_MAX
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field, parse_boxes

_FALSE, _TRUE, _NONE, _VALUE, _ERROR, _AGAIN = range(6)
_LENGTH_BYTES = 4

LONE_BOOLEANS = {bytes([_FALSE]): False, bytes([_TRUE]): True}
"""The encodings of a single outcome that only says whether the key existed, and their meanings."""
LONE_NONE = bytes([_NONE])
"""The encoding of a single outcome that is None."""
LONE_VALUE_PREFIX = bytes([_VALUE])
LONE_VALUE_AT = len(LONE_VALUE_PREFIX) + _LENGTH_BYTES
"""Where the value starts in the encoding of a single outcome that has LONE_VALUE_PREFIX."""
_LONE_BOOLEAN_RESPONSE = b"\0\7_answer%b%b\0\x08outcomes\0\1%c\0\0"
"""The template of a whole box. It takes the tag's length, the tag and the outcome."""


class AskAgain:
    """The type of ASK_AGAIN."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "ASK_AGAIN"


ASK_AGAIN = AskAgain()
"""A placeholder for an outcome that is missing from this response, because it did not fit or the write is blocked. The
client must resend the request immediately.
"""
_PLAIN = (False, True, None, None, None, ASK_AGAIN)

Outcome = bool | bytes | MadKVError | AskAgain | None


def encode_outcomes(outcomes: Sequence[bool | int | bytes | MadKVError | AskAgain | None]) -> bytes:
    """Encode the outcomes of writes or gets. Locked errors, and values beyond a total of VALUE_BYTES_MAX, are encoded
    as ASK_AGAIN.
    """
    kinds = bytearray()
    parts: list[bytes] = []
    bytes_left = VALUE_BYTES_MAX
    for outcome in outcomes:
        if outcome is True or outcome is False:
            kinds.append(outcome)
            continue
        if outcome is None:
            kinds.append(_NONE)
            continue
        # A Locked write is resent at once. The subclass Blocked means that the wait for a lock has timed out, so it is
        # encoded as an ordinary error.
        if outcome is ASK_AGAIN or type(outcome) is Locked:
            kinds.append(_AGAIN)
            continue
        if isinstance(outcome, MadKVError):
            kinds.append(_ERROR)
            data = codec.answer_error(b"", outcome)
        else:
            assert isinstance(outcome, bytes)
            if len(outcome) > bytes_left:
                kinds.append(_AGAIN)
                continue
            kinds.append(_VALUE)
            bytes_left -= len(outcome)
            data = outcome
        parts += (len(data).to_bytes(_LENGTH_BYTES), data)
    return bytes(kinds) + b"".join(parts)


def answer_writes(tag: bytes, outcomes: Sequence[bool | int | bytes | MadKVError | AskAgain | None]) -> bytes:
    """Encode the response to Write. It includes the field `unexecuted` if none of the writes answered with ASK_AGAIN
    was executed.

    ASK_AGAIN alone does not say whether a write was executed: it may be blocked by a lock, or its outcome may not have
    fitted. The client may renumber only writes that it knows were not executed. Without the field, a write that waits
    for a lock would keep its sequence number and hold back the floor, until the session had no room for new writes.
    """
    if len(outcomes) == 1 and type(found := outcomes[0]) is bool:  # Fast path for a single Put or Delete.
        return _LONE_BOOLEAN_RESPONSE % (len(tag).to_bytes(2), tag, found)
    data = encode_outcomes(outcomes)
    if (
        _AGAIN in data[: len(outcomes)]
        and sum(len(each) for each in outcomes if type(each) is bytes) <= VALUE_BYTES_MAX
    ):
        return codec.answer(tag, blob(b"outcomes", data) + field(b"unexecuted", b"True"))
    return codec.answer_blob(tag, b"outcomes", data)


def take_write_outcomes(answer: Box, count: int) -> list[Outcome]:
    """Decode the output of `answer_writes`. A write that was not executed and must be resent has the outcome Locked."""
    outcomes = decode_outcomes(codec.take_answer_blob(answer, b"outcomes"), count)
    return [Locked() if each is ASK_AGAIN else each for each in outcomes] if b"unexecuted" in answer else outcomes


def decode_outcomes(data: bytes, count: int) -> list[Outcome]:
    """Decode `count` outcomes. Errors among them are returned, not raised. Raises ProtocolError if the data is
    malformed.
    """
    kinds = data[:count]
    if len(kinds) < count or max(kinds) > _AGAIN:
        raise ProtocolError("a list of outcomes has an invalid count or kind")
    outcomes: list[Outcome] = [_PLAIN[kind] for kind in kinds]
    at = count
    if _VALUE in kinds or _ERROR in kinds:
        for position, kind in enumerate(kinds):
            if kind in (_VALUE, _ERROR):
                begin = at + _LENGTH_BYTES
                at = begin + int.from_bytes(data[at:begin])
                outcomes[position] = data[begin:at] if kind == _VALUE else _error_in(data[begin:at])
    if at != len(data):
        raise ProtocolError("a list of outcomes is malformed: its lengths do not add up")
    return outcomes


def _error_in(data: bytes) -> MadKVError:
    boxes: list[Box] = []
    if parse_boxes(data, boxes) != len(data) or len(boxes) != 1:
        raise ProtocolError("an outcome is malformed: it is not an error")
    try:
        codec.raise_if_error(boxes[0], codec.WRITE)
    except ProtocolError:
        raise
    except MadKVError as error:
        return error
    raise ProtocolError("an outcome is malformed: it is not an error")
