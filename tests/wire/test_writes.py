"""The encoding of write batches and their outcomes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.errors import Busy, InvalidArgument, MadKVError, ProtocolError, StaleCall, UnknownSession, WrongPartition
from madkv.limits import SESSION_CALLS_MAX, VALUE_BYTES_MAX
from madkv.wire.outcomes import ASK_AGAIN, decode_outcomes, encode_outcomes
from madkv.wire.writes import (
    DELETE,
    KINDS,
    PUT,
    REFUSE,
    SWAP,
    Write,
    Writes,
    decode_writes,
    encode_writes,
    single,
    take_writes,
)
from tests.wire.strategies import NUMBERS, WRITES


@pytest.mark.gate
@given(st.lists(st.tuples(NUMBERS, NUMBERS, WRITES), min_size=1, max_size=3))
def test_writes_round_trip(messages: list[tuple[int, int, list[Write]]]) -> None:
    data = b"before" + b"".join(encode_writes(*message) for message in messages)
    at = len(b"before")
    for message in messages:
        decoded, at = decode_writes(data, at)
        assert (decoded.session, decoded.floor, decoded.writes) == message
        assert decoded == Writes(*message)
    assert at == len(data)


@pytest.mark.gate
@given(NUMBERS, NUMBERS, WRITES)
def test_truncated_writes_are_rejected(session: int, floor: int, writes: list[Write]) -> None:
    data = encode_writes(session, floor, writes)
    for end in range(len(data)):
        with pytest.raises(ValueError, match="truncated"):
            decode_writes(data[:end])


def test_client_writes_are_validated() -> None:
    longest = [(PUT, 5, b"k" * 511, b"v" * VALUE_BYTES_MAX), (SWAP, 9, b"k", b""), (DELETE, 6, b"k", b"")]
    data = encode_writes(7, 5, longest)
    assert take_writes(data).writes == longest
    assert take_writes(data).data is data, "the bytes are not copied"
    many = [(PUT, number, b"k", b"v") for number in range(1, SESSION_CALLS_MAX + 2)]
    take_writes(encode_writes(1, 1, many[1:]))
    for session, floor, writes in (
        (0, 1, [(PUT, 1, b"k", b"v")]),
        (1, 0, [(PUT, 1, b"k", b"v")]),
        (1, 2, [(PUT, 1, b"k", b"v")]),
        (1, 1, [(0, 1, b"k", b"v")]),
        (1, 1, [(REFUSE, 1, b"k", b"v")]),
        (1, 1, [(max(KINDS) + 1, 1, b"k", b"v")]),
        (1, 1, [(PUT, 1, b"", b"v")]),
        (1, 1, [(PUT, 1, b"k" * 512, b"v")]),
        (1, 1, [(PUT, 1, b"k", b"v" * (VALUE_BYTES_MAX + 1))]),
        (1, 1, [(PUT, 1, b"k", b"v"), (DELETE, 2, b"k", b"v")]),
        (1, 1, []),
        (1, 1, many),
    ):
        with pytest.raises(InvalidArgument, match="malformed"):
            take_writes(encode_writes(session, floor, writes))
    for garbage in (b"", b"x", data[:-1], data + b"x"):
        with pytest.raises(InvalidArgument, match="malformed"):
            take_writes(garbage)


def test_single_builds_a_batch_of_one() -> None:
    assert single(SWAP, b"k", b"v", 3, 2, 1).writes == [(SWAP, 2, b"k", b"v")]
    assert single(SWAP, b"k", b"v", 3, 2, 1) == Writes(3, 1, [(SWAP, 2, b"k", b"v")])
    assert single(SWAP, b"k", b"v", 3, 2, 1) != single(SWAP, b"k", b"v", 3, 2, 2)


@given(st.lists(st.none() | st.booleans() | st.binary(max_size=20), min_size=1))
def test_outcomes_round_trip(outcomes: list[bool | bytes | None]) -> None:
    data = encode_outcomes(list(outcomes))
    assert decode_outcomes(data, len(outcomes)) == outcomes
    for wrong in (data[:-1], data + b"x", b"\6" + data[1:], b"\4" + data[1:]):
        with pytest.raises(ProtocolError):
            decode_outcomes(wrong, len(outcomes))


def test_errors_are_outcomes() -> None:
    refusals = [
        WrongPartition("elsewhere", 7),
        UnknownSession("gone"),
        StaleCall("old"),
        Busy("full"),
        InvalidArgument("no"),
    ]
    outcomes = decode_outcomes(encode_outcomes([True, *refusals, b"value"]), 7)
    assert (outcomes[0], outcomes[-1]) == (True, b"value")
    assert [(type(each), str(each)) for each in outcomes[1:-1]] == [(type(each), str(each)) for each in refusals]
    assert isinstance(outcomes[1], WrongPartition) and outcomes[1].epoch == 7


@pytest.mark.slow
def test_a_value_that_does_not_fit_becomes_ask_again() -> None:
    longest = b"v" * VALUE_BYTES_MAX
    errors: list[bool | int | bytes | MadKVError | None] = [Busy("full")] * 3
    assert decode_outcomes(encode_outcomes([*errors, longest, b"x", b"", False]), 7)[3:] == [
        longest,
        ASK_AGAIN,
        b"",
        False,
    ]
