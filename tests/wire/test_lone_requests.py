"""The shortcuts for a single call must agree with the general parsers and encoders."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, field, parse_boxes
from madkv.wire.lone_requests import parse_lone_request
from madkv.wire.outcomes import answer_writes, encode_outcomes
from madkv.wire.writes import KINDS, decode_writes, encode_writes

ARGUMENTS = {codec.GET: b"key", codec.WRITE: b"writes"}
NUMBERS = st.integers(0, 2**63 - 1)


@given(NUMBERS, st.sampled_from(list(ARGUMENTS)), st.binary())
def test_a_request_of_the_clients_takes_the_shortcut(tag, command, argument):
    request = codec.request(tag, command, field(ARGUMENTS[command], argument))
    assert parse_lone_request(request) == (b"%d" % tag, command, argument)


@pytest.mark.parametrize("command", ARGUMENTS)
def test_a_changed_or_cut_request_is_parsed_as_usual(command):
    valid = codec.request(12, command, field(ARGUMENTS[command], b"k\0\0\0"))
    changed = [valid[:at] + bytes([byte]) + valid[at + 1 :] for at in range(len(valid)) for byte in range(256)]
    for data in changed + [(2 * valid)[:at] for at in range(2 * len(valid) + 1)]:
        if (request := parse_lone_request(data)) is not None:
            tag, name, argument = request
            boxes = []
            assert parse_boxes(data, boxes) == len(data)
            assert boxes == [{ASK: tag, COMMAND: name, ARGUMENTS[name]: argument}]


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
