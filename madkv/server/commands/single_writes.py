"""The commands with which an AMP program sends one write. MadKV's own clients send all of theirs with Write."""

from functools import partial

from madkv.errors import InvalidArgument, MadKVError
from madkv.limits import EXPIRY_SECONDS_MAX
from madkv.model.arguments import check_key, check_value
from madkv.rpc.needs import Responder
from madkv.server.writing import WritePath
from madkv.state.operations import Outcome
from madkv.wire import codec
from madkv.wire.boxes import Box, join_blob
from madkv.wire.codec import take_blob, take_bytes, take_integer, take_session
from madkv.wire.transactions import Change, ReadSet, decode_verdict, encode_expiring, encode_number, encode_transaction
from madkv.wire.versions import NEXT, numbered_key
from madkv.wire.writes import ADD, BASIC_KINDS, COMMANDS, DELETE, EXPIRE, PUT_FOR, TRANSACT, single


class SingleWrites:
    """One connection's Put, Swap, Delete and the like."""

    def __init__(self, writes: WritePath) -> None:
        self._submit = writes.submit_single

    def responders(self) -> dict[bytes, Responder]:
        """Return the responder for each command."""
        return {
            **{command: partial(self._write_single, kind) for kind, command in COMMANDS.items()},
            codec.PUT_IF: self._put_if,
            codec.PUT_NEXT: self._put_next,
        }

    def _write_single(self, kind: int, tag: bytes, box: Box) -> None:
        key = take_bytes(box, b"key")
        check_key(key)
        encode = _swapped_response if kind == TRANSACT else _single_response
        self._submit(tag, single(kind, key, _take_value(kind, key, box), *take_session(box)), encode)

    def _put_if(self, tag: bytes, box: Box) -> None:
        key, checks = check_key(take_bytes(box, b"key")), ReadSet()
        checks.version_check(key, take_integer(box, b"version"))
        value = encode_transaction(checks, [_take_change(key, box)])
        self._submit(tag, single(TRANSACT, key, value, *take_session(box)), _version_response)

    def _put_next(self, tag: bytes, box: Box) -> None:
        prefix = take_bytes(box, b"prefix")
        change = Change(check_key(prefix + NEXT), take_blob(box, b"value"), 0, True, _take_ttl(box))
        writes = single(TRANSACT, change.key, encode_transaction(ReadSet(), [change]), *take_session(box))
        self._submit(tag, writes, partial(_version_response, prefix=prefix))


def _take_value(kind: int, key: bytes, box: Box) -> bytes:
    """Encode the arguments of an unbatched write as its value. TRANSACT stands for CompareAndSwap."""
    if kind == DELETE:
        return b""
    if kind == TRANSACT:
        checks = ReadSet()
        checks.value_check(key, join_blob(box, b"expected"))
        return encode_transaction(checks, [_take_change(key, box)])
    ttl_ms = 0 if kind in BASIC_KINDS else _take_ttl(box, may_be_zero=kind == ADD)
    if kind == ADD:
        return b"%b %d" % (take_bytes(box, b"number"), ttl_ms)
    if kind == EXPIRE:
        return encode_number(ttl_ms)
    value = take_blob(box, b"value")
    check_value(value)
    return encode_expiring(value, ttl_ms) if kind == PUT_FOR else value


def _take_ttl(box: Box, may_be_zero: bool = False) -> int:
    """Return the argument `seconds` in ms; 0 without it."""
    if b"seconds" not in box:
        return 0
    seconds = take_integer(box, b"seconds")
    if seconds > EXPIRY_SECONDS_MAX or not (seconds or may_be_zero):
        raise InvalidArgument(f"a key expires after 1 to {EXPIRY_SECONDS_MAX:,} s, not {seconds:,}")
    return 1000 * seconds


def _take_change(key: bytes, box: Box) -> Change:
    """Return the change of a conditional write. Without `value`, it deletes the key."""
    new, ttl_ms = join_blob(box, b"value"), _take_ttl(box)
    if new is None and ttl_ms:
        raise InvalidArgument("'seconds' needs 'value': a deleted key has no TTL")
    return Change(key, new, ttl_ms=ttl_ms)


def _swapped_response(tag: bytes, outcomes: list[Outcome]) -> bytes:
    """Encode the response to CompareAndSwap."""
    (outcome,) = outcomes
    if isinstance(outcome, MadKVError):
        return codec.answer_error(tag, outcome)
    return codec.answer(tag, codec.fields(swapped=isinstance(outcome, bytes) and decode_verdict(outcome).is_done))


def _version_response(tag: bytes, outcomes: list[Outcome], prefix: bytes | None = None) -> bytes:
    """Encode the response to PutIf, or with a `prefix` to PutNext."""
    (outcome,) = outcomes
    if isinstance(outcome, MadKVError):
        return codec.answer_error(tag, outcome)
    if not isinstance(outcome, bytes) or not (verdict := decode_verdict(outcome)).is_done:
        return codec.answer(tag, b"")
    key = None if prefix is None else numbered_key(prefix, verdict.token)
    return codec.answer(tag, codec.fields(version=verdict.token, key=key))


def _single_response(tag: bytes, outcomes: list[Outcome]) -> bytes:
    """Encode the response to any other unbatched write."""
    (outcome,) = outcomes
    if isinstance(outcome, MadKVError):
        return codec.answer_error(tag, outcome)
    if isinstance(outcome, bool):
        return codec.answer_found(tag, outcome)
    assert outcome is None or isinstance(outcome, bytes)
    return codec.answer_value(tag, outcome)
