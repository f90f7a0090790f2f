"""`madkv.wire.two_phase` under the names of version 0.1.0, whose manual refers AMP scripts to this module."""

from typing import NamedTuple

from madkv.wire import two_phase
from madkv.wire.transactions import Change, Checks
from madkv.wire.two_phase import (  # noqa: F401
    FORGET,
    ID_BYTES,
    PARTITIONS_BYTES,
    STEP_BYTES,
    Step,
    TransactionId,
    decode_commit,
    decode_partitions,
    decode_steps,
    encode_commit,
    encode_partitions,
    encode_steps,
    take_steps,
)

ASK, END_COMMITTED, END_DROPPED = two_phase.QUERY_STATUS, two_phase.RESOLVE_COMMIT, two_phase.RESOLVE_ABORT
PART_BYTES = two_phase.PREPARE_BYTES


class Part(NamedTuple):
    """A `PreparedTransaction` whose `recovery_seconds` is named `patience_seconds`."""

    transaction: TransactionId
    patience_seconds: int
    checks: Checks
    changes: list[Change]


def encode_prepare(part: Part) -> bytes:
    """Encode the value of a PREPARE."""
    return two_phase.encode_prepare(two_phase.PreparedTransaction(*part))


def decode_prepare(value: bytes) -> Part:
    """Decode a PREPARE. Raises ValueError if the data is malformed."""
    return Part(*two_phase.decode_prepare(value))
