"""Hypothesis strategies for writes, transactions and the steps of two-phase commit."""

from hypothesis import strategies as st

from madkv.limits import PARTITIONS_MAX
from madkv.wire.transactions import Change
from madkv.wire.two_phase import FORGET, QUERY_STATUS, TransactionId
from madkv.wire.writes import KINDS

KEYS = st.binary(min_size=1, max_size=9)
VALUES = st.binary(max_size=9)
CHANGES = st.lists(
    st.tuples(KEYS, st.none() | VALUES, st.just(0), st.just(False)).map(lambda fields: Change(*fields))
    | st.tuples(KEYS, VALUES, st.integers(1, 2**64 - 1), st.booleans()).map(lambda fields: Change(*fields))
    | st.builds(Change, KEYS, VALUES, st.just(0), st.just(False), st.integers(1, 2**64 - 1))
)
POSITIVE_NUMBERS = st.integers(1, 2**64 - 1)
IDS = st.builds(TransactionId, st.integers(0, PARTITIONS_MAX - 1), POSITIVE_NUMBERS, POSITIVE_NUMBERS)
STEPS = st.tuples(st.integers(QUERY_STATUS, FORGET), IDS)
NUMBERS = st.integers(0, 2**64 - 1)
WRITES = st.lists(
    st.tuples(st.sampled_from(list(KINDS)), NUMBERS, st.binary(max_size=20), st.binary(max_size=20)), min_size=1
)
