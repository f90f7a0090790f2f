"""The shortcuts for a single write must agree with the general decoder and encoder."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.wire import codec
from madkv.wire.boxes import field
from madkv.wire.outcomes import answer_writes, encode_outcomes
from madkv.wire.writes import KINDS, decode_writes, encode_writes

NUMBERS = st.integers(0, 2**63 - 1)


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
