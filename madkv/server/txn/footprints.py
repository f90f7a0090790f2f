"""The footprint of a write, and conflicts between footprints. Turns and lock waits schedule requests by them."""

from collections.abc import Iterator

from madkv.limits import KEY_BYTES_MAX
from madkv.state.leases import Leases
from madkv.wire.transactions import Change, ReadSet, decode_number, decode_range_delete
from madkv.wire.turns import Footprint, Range, key_range
from madkv.wire.validation import read_write_set
from madkv.wire.writes import GROUP, KEY, KINDS, LEASE, LEASED_KEYS, RANGE, TRANSACTION, Write

NO_END = b"\xff" * (KEY_BYTES_MAX + 1)
"""A bound that sorts after every key."""


def footprint_of(write: Write, leases: Leases, now_ms: int) -> Footprint:
    """Return the keys and ranges that a write accesses. `now_ms` is the group time."""
    kind, _, key, value = write
    scope = KINDS[kind].scope
    if scope == KEY:
        return {key_range(key): True}
    if scope == TRANSACTION:
        return _of_transaction(*read_write_set(kind, value))
    if scope == RANGE:
        return {(key, decode_range_delete(value)[1] or NO_END): True}
    if scope == LEASED_KEYS:
        number = decode_number(value)
        return dict.fromkeys(map(key_range, leases.keys_of(number)), True) if leases.is_alive(number, now_ms) else {}
    assert scope in (LEASE, GROUP), f"the scope of {KINDS[kind].name} has no footprint"
    return {}


def _of_transaction(checks: ReadSet, changes: list[Change]) -> Footprint:
    read = [(each.key, each.before or NO_END) if each.is_range else key_range(each.key) for each in checks]
    return dict.fromkeys(read, False) | {key_range(change.key): True for change in changes}


def conflicts(one: Footprint, other: Footprint) -> Iterator[bytes]:
    """Yield the start of each range in `one` that overlaps a range in `other`, unless both are only read."""
    wide = {each: is_written for each, is_written in other.items() if not is_key(each)}
    for mine, is_written in one.items():
        candidates = wide if is_key(mine) else other
        if (mine in other and (is_written or other[mine])) or any(
            (is_written or writes) and overlap(mine, its) for its, writes in candidates.items()
        ):
            yield mine[0]


def is_key(each: Range) -> bool:
    """Return whether a range contains exactly one key."""
    return each == key_range(each[0])


def overlap(one: Range, other: Range) -> bool:
    """Return whether two ranges have a key in common."""
    return one[0] < other[1] and other[0] < one[1]
