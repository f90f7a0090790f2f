"""What simulated programs may do at each moment, judged only from what their operator has requested and been told.

A call may be decided under any version of the table from the last one that its partition had acknowledged when the call
began, to the last one that the operator had sent when it ended. This model shares no code with `madkv.model.rights`.
"""

import re
from collections.abc import Callable, Iterable, Iterator

import attrs

VALUE = re.compile(rb"<value \d+>")

Floors = tuple[int, ...]
"""The acknowledged version of each partition."""


@attrs.frozen
class Grant:
    """The rights of one program. `keys` numbers its listed certificates; a revoked program has none."""

    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()
    keys: frozenset[int] = frozenset()


@attrs.frozen
class Holder:
    """A certificate: the name of a program, and the number of its key."""

    name: str
    key: int = 0


@attrs.frozen
class Need:
    """The right to read or to write a key, or all keys with a prefix."""

    key: bytes
    writes: bool = False


class RightsModel:
    """The versions of the table, and the values that programs have tried to write."""

    def __init__(self, partitions: int, partition_of: Callable[[bytes], int | None]) -> None:
        """`partition_of` returns None if no single partition is known to own all keys with a prefix."""
        self._partition_of = partition_of
        self.versions: list[dict[str, Grant]] = [{}]
        """Every table that the operator has sent. A name without a grant may do everything."""
        self.is_closed = True
        self.acknowledged = [0] * partitions
        self._values: dict[bytes, tuple[bytes, Floors]] = {}
        self.denied: dict[bytes, bytes] = {}
        """The keys of the values whose writes were denied."""

    @property
    def floors(self) -> Floors:
        """The versions that are acknowledged now."""
        return tuple(self.acknowledged)

    def _accepts_key(self, holder: Holder, version: int) -> bool:
        """Return whether a certificate counts. An open store knows a program by name until it is first revoked."""
        grants = [each[holder.name] for each in self.versions[: version + 1] if holder.name in each]
        return holder.key in grants[-1].keys or (not self.is_closed and all(grant.keys for grant in grants))

    def _verdicts(self, holder: Holder, need: Need, floors: Floors) -> Iterator[bool]:
        partition = self._partition_of(need.key)
        for version in range(min(floors) if partition is None else floors[partition], len(self.versions)):
            if (grant := self.versions[version].get(holder.name)) is None:
                yield True
            else:
                prefixes = grant.write if need.writes else grant.read + grant.write
                yield need.key.startswith(prefixes) and self._accepts_key(holder, version)

    def must_deny(self, holder: Holder, needs: Iterable[Need], floors: Floors) -> bool:
        """Return whether one of the rights was missing throughout a call that began at `floors`."""
        return not all(any(self._verdicts(holder, need, floors)) for need in needs)

    def may_deny(self, holder: Holder, needs: Iterable[Need], floors: Floors) -> bool:
        """Return whether one of the rights may have been missing at some time during the call."""
        return not all(all(self._verdicts(holder, need, floors)) for need in needs)

    def new_value(self, key: bytes) -> bytes:
        """Return a unique value for a write that begins now."""
        value = b"<value %d>" % len(self._values)
        self._values[value] = key, self.floors
        return value

    def check_sent(self, holder: Holder, data: bytes) -> int:
        """Check that a server's bytes have no value that was unreadable ever since it was written. Count the values."""
        values = VALUE.findall(data)
        for value in values:
            key, floors = self._values[value]
            assert not self.must_deny(holder, [Need(key)], floors), f"{holder} was sent {value!r} of {key!r}"
        return len(values)
