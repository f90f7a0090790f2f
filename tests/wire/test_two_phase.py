"""The encoding of two-phase commit messages."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.errors import InvalidArgument
from madkv.limits import PARTITIONS_MAX, SETTLE_STEPS_MAX
from madkv.wire.transactions import ReadSet
from madkv.wire.two_phase import (
    FORGET,
    QUERY_STATUS,
    PreparedTransaction,
    TransactionId,
    decode_commit,
    decode_partitions,
    decode_prepare,
    decode_steps,
    encode_commit,
    encode_partitions,
    encode_prepare,
    encode_steps,
    take_steps,
)
from tests.wire.strategies import CHANGES, IDS, KEYS, STEPS, VALUES

PARTITIONS = st.sets(st.integers(0, PARTITIONS_MAX - 1))


@given(IDS, PARTITIONS, KEYS, st.none() | VALUES, CHANGES)
def test_prepares_and_commits_round_trip(transaction, partitions, key, value, changes):
    checks = ReadSet()
    checks.value_check(key, value)
    txn = PreparedTransaction(transaction, 30, checks, changes)
    assert decode_prepare(encode_prepare(txn)) == txn
    assert decode_commit(encode_commit(partitions, checks, changes)) == (sorted(partitions), checks, changes)


@given(st.lists(STEPS, max_size=5))
def test_steps_round_trip(steps):
    data = encode_steps(steps)
    assert decode_steps(data) == take_steps(data) == steps


def test_the_encoding_matches_the_documentation():
    transaction = TransactionId(2, 7, 9)
    assert transaction.encode() == bytes.fromhex("0002 0000000000000007 0000000000000009")
    assert encode_steps([(FORGET, transaction)]) == b"\4" + transaction.encode()
    assert encode_prepare(PreparedTransaction(transaction, 4, ReadSet(), [])) == transaction.encode() + b"\4" + bytes(8)
    assert encode_partitions([0, 9]) == bytes.fromhex("0000000000000201")


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (encode_steps([(QUERY_STATUS, TransactionId(0, 1, 1))])[:-1], "truncated"),
        (encode_steps([(FORGET + 1, TransactionId(0, 1, 1))]), "a step of an unknown kind"),
        (encode_steps([(QUERY_STATUS, TransactionId(PARTITIONS_MAX, 1, 1))]), "no transaction has the id"),
        (encode_steps([(QUERY_STATUS, TransactionId(0, 0, 1))]), "no transaction has the id"),
        (encode_steps([(QUERY_STATUS, TransactionId(0, 1, 1))]) * (SETTLE_STEPS_MAX + 1), "at most 1,000 are allowed"),
    ],
)
def test_invalid_steps_are_rejected(data, why):
    with pytest.raises(InvalidArgument, match=why):
        take_steps(data)


@pytest.mark.gate
def test_malformed_prepares_and_commits_are_rejected():
    for decode, data in (
        (decode_prepare, TransactionId(0, 1, 1).encode()),
        (decode_prepare, TransactionId(0, 1, 1).encode() + b"\1"),
        (decode_commit, b""),
        (decode_partitions, bytes(7)),
        (decode_partitions, (1 << PARTITIONS_MAX).to_bytes(8)),
    ):
        with pytest.raises(ValueError, match=r"truncated|malformed|recovery timeout"):
            decode(data)
