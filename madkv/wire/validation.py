"""Server-side validation of the values of client writes, for all kinds above DELETE."""

from madkv.errors import InvalidArgument
from madkv.limits import (
    EXPIRY_SECONDS_MAX,
    KEY_BYTES_MAX,
    LEASE_SECONDS_MAX,
    LEASE_SECONDS_MIN,
    RANGE_DELETE_PAIRS_MAX,
    TOKEN_MAX,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_READ_BYTES_MAX,
)
from madkv.wire.transactions import (
    Change,
    Checks,
    decode_addition,
    decode_expiring,
    decode_number,
    decode_range_delete,
    decode_transaction,
)
from madkv.wire.two_phase import decode_commit, decode_prepare
from madkv.wire.writes import ADD, COMMIT, DELETE_RANGE, GRANT, PREPARE, PUT_FOR, RAISE_TOKEN, TRANSACT, Writes


def check_values(writes: Writes) -> None:
    """Validate the values of these writes. Raises InvalidArgument with an actionable one-line message."""
    for kind, sequence, key, value in writes.writes:
        try:
            if kind == TRANSACT:
                _check_transaction(value, *decode_transaction(value))
            elif kind == PREPARE:
                txn = decode_prepare(value)
                _check_transaction(value, txn.checks, txn.changes)
            elif kind == COMMIT:
                partitions, checks, changes = decode_commit(value)
                _check_transaction(value, checks, changes)
                if not partitions:
                    raise ValueError("a COMMIT without participants")
            elif kind == DELETE_RANGE:
                limit, before = decode_range_delete(value)
                if not 0 < limit <= RANGE_DELETE_PAIRS_MAX or len(before or b"") > KEY_BYTES_MAX + 1:
                    raise ValueError(f"a range delete of up to {limit:,} pairs; {RANGE_DELETE_PAIRS_MAX:,} are allowed")
                if before is not None and before <= key:
                    raise ValueError("a range that ends before it starts")
            elif kind in (ADD, PUT_FOR):
                ttl_ms = decode_addition(value)[1] if kind == ADD else decode_expiring(value)[0]
                if not LEASE_SECONDS_MIN <= ttl_ms / 1000 <= EXPIRY_SECONDS_MAX and (ttl_ms or kind == PUT_FOR):
                    raise ValueError(f"a key expires after {LEASE_SECONDS_MIN} to {EXPIRY_SECONDS_MAX:,} s")
            elif kind >= TRANSACT:
                number = decode_number(value)
                if kind == GRANT and not LEASE_SECONDS_MIN <= number / 1000 <= LEASE_SECONDS_MAX:
                    raise ValueError(
                        f"a lease's TTL is {LEASE_SECONDS_MIN} to {LEASE_SECONDS_MAX:,} s, not {number / 1000:,} s"
                    )
                if kind == RAISE_TOKEN and number > TOKEN_MAX:
                    raise ValueError(f"a token above {TOKEN_MAX:,}")
        except ValueError as error:
            raise InvalidArgument(f"write {sequence} is malformed: {error}") from None


def _check_transaction(value: bytes, checks: Checks, changes: list[Change]) -> None:
    if len(value) > TRANSACTION_BYTES_MAX:
        raise ValueError(f"a transaction of {len(value):,} bytes; at most {TRANSACTION_BYTES_MAX:,} are allowed")
    if not checks and not changes:
        raise ValueError("an empty transaction")
    if checks.read_bytes > TRANSACTION_READ_BYTES_MAX:
        raise ValueError(
            f"a transaction that has read {checks.read_bytes:,} bytes; "
            f"at most {TRANSACTION_READ_BYTES_MAX:,} are allowed"
        )
    keys = [check.key for check in checks] + [change.key for change in changes]
    if not all(0 < len(key) <= KEY_BYTES_MAX for key in keys):
        raise ValueError(f"a key that does not have 1 to {KEY_BYTES_MAX} bytes")
    for check in checks:
        if len(check.before) > KEY_BYTES_MAX + 1 or (check.before and check.before <= check.key):
            raise ValueError("a range that ends before it starts")
