"""A sample of each kind of write, for the tests that run for every kind."""

from madkv.wire import writes
from madkv.wire.transactions import (
    Change,
    ReadSet,
    encode_addition,
    encode_expiring,
    encode_number,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.two_phase import PreparedTransaction, TransactionId, encode_commit, encode_prepare

CHANGES = [Change(b"k", b"v")]
VALUES = {
    writes.PUT: b"v",
    writes.SWAP: b"v",
    writes.DELETE: b"",
    writes.TRANSACT: encode_transaction(ReadSet(), CHANGES),
    writes.GRANT: encode_number(10_000),
    writes.RENEW: encode_number(1),
    writes.REVOKE: encode_number(1),
    writes.DELETE_RANGE: encode_range_delete(b"l"),
    writes.RAISE_TOKEN: encode_number(1),
    writes.PREPARE: encode_prepare(PreparedTransaction(TransactionId(1, 1, 1), 5, ReadSet(), CHANGES)),
    writes.COMMIT: encode_commit([1], ReadSet(), CHANGES),
    writes.ADD: encode_addition(1, 0),
    writes.PUT_FOR: encode_expiring(b"v", 10_000),
    writes.EXPIRE: encode_number(10_000),
}
"""A valid value for each kind of write of the key `k`. It should change the key if that holds `1`."""
