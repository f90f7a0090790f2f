"""The shortcuts for a single call must agree with the general parsers and encoders."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.limits import KEY_BYTES_MAX
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, field, parse_boxes
from madkv.wire.lone_requests import parse_lone_request
from madkv.wire.outcomes import answer_writes, encode_outcomes
from madkv.wire.writes import CLIENT_KINDS, DELETE, KINDS, PUT, decode_writes, encode_writes, single, take_writes

NUMBERS, POSITIVE = st.integers(0, 2**63 - 1), st.integers(1, 2**63 - 1)
KEYS = st.binary(min_size=1, max_size=KEY_BYTES_MAX)


def request_of(tag, argument):
    if isinstance(argument, bytes):
        return codec.request(tag, codec.GET, field(b"key", argument))
    return codec.request(tag, codec.WRITE, field(b"writes", argument.data))


@given(NUMBERS, POSITIVE, POSITIVE, st.sampled_from(list(CLIENT_KINDS)), KEYS, st.binary())
def test_a_request_of_the_clients_takes_the_shortcut(tag, session, sequence, kind, key, value):
    for argument in key, single(kind, key, b"" if kind == DELETE else value, session, sequence, sequence):
        assert repr(parse_lone_request(request_of(tag, argument))) == repr((b"%d" % tag, argument))


@pytest.mark.parametrize("key", [b"", b"k" * (KEY_BYTES_MAX + 1)], ids=["empty", "long"])
def test_a_write_with_an_invalid_key_takes_the_general_path(key):
    assert parse_lone_request(request_of(1, single(PUT, key, b"v", 1, 2, 2))) is None


@pytest.mark.parametrize("original", [b"k\0\0\0", single(PUT, b"k", b"\0\0\0", 1, 2, 2)], ids=["Get", "Write"])
def test_a_changed_or_cut_request_is_parsed_as_usual(original):
    valid = request_of(12, original)
    changed = [valid[:at] + bytes([byte]) + valid[at + 1 :] for at in range(len(valid)) for byte in range(256)]
    cut = [(2 * valid)[:at] + end for at in range(2 * len(valid) + 1) for end in (b"", b"\0\0")]
    for data in changed + cut:
        if (request := parse_lone_request(data)) is None:
            continue
        tag, argument = request
        boxes = []
        assert parse_boxes(data, boxes) == len(data)
        if isinstance(argument, bytes):
            assert boxes == [{ASK: tag, COMMAND: codec.GET, b"key": argument}]
        else:
            assert boxes == [{ASK: tag, COMMAND: codec.WRITE, b"writes": argument.data}]
            assert repr(take_writes(argument.data)) == repr(argument)


@given(NUMBERS, NUMBERS, st.tuples(st.sampled_from(list(KINDS)), NUMBERS, st.binary(), st.binary()), st.binary())
def test_one_write_is_decoded_like_several(session, floor, write, others):
    for writes in [write], [write, write]:
        data = encode_writes(session, floor, writes)
        decoded, end = decode_writes(others + data + others, len(others))
        assert (decoded.session, decoded.floor, decoded.writes, decoded.data) == (session, floor, writes, data)
        assert end == len(others + data)
        with pytest.raises(ValueError, match="truncated"):
            decode_writes(data[:-1])


@given(st.binary(max_size=300), st.booleans())
def test_one_outcome_is_encoded_like_several(tag, found):
    assert answer_writes(tag, [found]) == codec.answer(tag, field(b"outcomes", encode_outcomes([found])))
