"""Leases, the keys that are bound to them, and the token counter, with their rows in the table of sessions.

A lease lives in the group's time, which only entries advance. It has ended when an entry has the time `ends_ms` or a
later one. The state machine then deletes its keys, a limited number with each entry.

Keys that expire by themselves are bound to leases without an owner, which have the life 0. All that expire in the same
EXPIRY_STEP_MS share one.

Rows. The counter: `n` -> token. A lease: `g`, number -> life, end. A bound key: `b`, token, place -> lease, key. Token
and place are those of the change that bound the key, since the key itself may be too long for the key of a row.
"""

import struct
from collections.abc import Callable, Collection, Iterable, Iterator

import attrs
from sortedcontainers import SortedList

TOKEN_KEY = b"n"
_TOKEN = struct.Struct(">Q")
_LEASE_KEY = struct.Struct(">cQ")
_LEASE = struct.Struct(">QQ")  # life, end
_BOUND_KEY = struct.Struct(">cQI")
_BOUND = struct.Struct(">Q")  # lease; then the key

EXPIRY_STEP_MS = 500
"""Is part of the replicated state, so it never changes."""

Binding = tuple[int, int]
"""The token of the transaction that bound a key, and the place of the change in it."""


@attrs.define(eq=False)
class Lease:
    """A lease, and the keys that are deleted when it ends."""

    life_ms: int
    """0 if it has no owner, who could renew it."""
    ends_ms: int
    """The lease has ended when the group's time reaches this."""
    keys: dict[bytes, Binding] = attrs.Factory(dict)
    """In the order in which they were bound."""


class Leases:
    """All leases of one group."""

    def __init__(self) -> None:
        self.token = 0
        """The last number that was given to a lease, or to a transaction that bound a key. It never decreases."""
        self.attached: dict[bytes, int] = {}
        """The lease of each bound key."""
        self._leases: dict[int, Lease] = {}
        self._by_end: SortedList = SortedList()  # (end, number) of each lease, except those in `_held`
        self._held: list[tuple[int, int]] = []  # ended leases with a key that cannot be deleted now
        self._ownerless: dict[int, int] = {}  # the numbers of those without an owner, by their end
        self.expiring = 0
        """The number of keys that expire by themselves."""
        self.changed_rows: dict[bytes, bytes | None] = {}
        """The rows that `take_changes` returns."""

    def __bool__(self) -> bool:
        return bool(self._leases)

    def __len__(self) -> int:
        """Return the number of leases with owners."""
        return len(self._leases) - len(self._ownerless)

    @property
    def next_expiry_ms(self) -> int | None:
        """The end of the lease that ends first; None if there are no leases."""
        return self._by_end[0][0] if self._by_end else None

    # --- Tokens -------------------------------------------------------------------------------------------------------

    def next_token(self) -> int:
        """Return the next number."""
        self.raise_token(self.token + 1)
        return self.token

    def raise_token(self, token: int) -> None:
        """Skip all numbers up to this one."""
        if token > self.token:
            self.token = token
            self.changed_rows[TOKEN_KEY] = _TOKEN.pack(token)

    # --- Leases -------------------------------------------------------------------------------------------------------

    def grant(self, life_ms: int, now_ms: int) -> int:
        """Begin a lease. Return its number."""
        number = self.next_token()
        self._leases[number] = Lease(life_ms, 0)
        self._by_end.add((0, number))
        self.renew(number, now_ms)
        return number

    def is_alive(self, number: int, now_ms: int) -> bool:
        """Return whether this lease exists and has not ended. An ended one still exists until its keys are deleted."""
        lease = self._leases.get(number)
        return lease is not None and lease.life_ms > 0 and lease.ends_ms > now_ms

    def renew(self, number: int, now_ms: int) -> None:
        """Restart the life of a lease."""
        self._set_end(number, now_ms + self._leases[number].life_ms + 1)

    def keys_of(self, number: int) -> Collection[bytes]:
        """Return the keys that are bound to a lease."""
        return self._leases[number].keys

    def revoke(self, number: int) -> None:
        """End a lease. Its keys are deleted before those of others that have ended."""
        self._set_end(number, 0)

    def expired_keys(self, now_ms: int, is_held: Callable[[bytes], bool]) -> Iterator[bytes | None]:
        """Unbind the keys of leases that have ended, one with each step, and then remove the leases.

        Yield the key to delete, or None after a lease was removed. The order is part of the replicated state: leases by
        their end and number, and the keys of a lease in reverse order of their binding. A key that `is_held` stays
        until `try_again`, and so does its lease.
        """
        while self._by_end and self._by_end[0][0] <= now_ms:
            number = self._by_end[0][1]
            lease, waits = self._leases[number], False
            for key in list(reversed(lease.keys)):
                if is_held(key):
                    waits = True
                    continue
                del self.attached[key]
                self._note_unbound(lease, lease.keys.pop(key))
                yield key
            if waits:
                self._held.append(self._by_end.pop(0))
            else:
                self._remove(number)
                yield None

    def try_again(self) -> None:
        """Let `expired_keys` return keys that were held before."""
        if self._held:
            self._by_end.update(self._held)
            self._held = []

    def _set_end(self, number: int, ends_ms: int) -> None:
        lease = self._leases[number]
        self._by_end.remove((lease.ends_ms, number))
        self._by_end.add((ends_ms, number))
        lease.ends_ms = ends_ms
        self.changed_rows[_LEASE_KEY.pack(b"g", number)] = _LEASE.pack(lease.life_ms, ends_ms)

    def _remove(self, number: int) -> None:
        lease = self._leases.pop(number)
        place = lease.ends_ms, number
        (self._held if place in self._held else self._by_end).remove(place)
        self.changed_rows[_LEASE_KEY.pack(b"g", number)] = None
        if not lease.life_ms:
            del self._ownerless[lease.ends_ms]

    # --- Keys ---------------------------------------------------------------------------------------------------------

    def expires(self, key: bytes) -> bool:
        """Return whether a key expires by itself."""
        number = self.attached.get(key)
        return number is not None and not self._leases[number].life_ms

    def expire(self, key: bytes, life_ms: int, now_ms: int) -> None:
        """Let a key that is not bound to a lease disappear after its life, and at most EXPIRY_STEP_MS later."""
        ends_ms = (now_ms + life_ms) // EXPIRY_STEP_MS * EXPIRY_STEP_MS + EXPIRY_STEP_MS
        number = self._ownerless.get(ends_ms)
        if number is None:
            number = self._ownerless[ends_ms] = self.next_token()
            self._leases[number] = Lease(0, 0)
            self._by_end.add((0, number))
            self._set_end(number, ends_ms)
        self.attach(key, number, (self.next_token(), 0))

    def attach(self, key: bytes, number: int, binding: Binding) -> None:
        """Bind a key that is not bound to a lease."""
        lease = self._leases[number]
        self.attached[key] = number
        lease.keys[key] = binding
        self.expiring += not lease.life_ms
        self.changed_rows[_BOUND_KEY.pack(b"b", *binding)] = _BOUND.pack(number) + key

    def detach(self, key: bytes) -> None:
        """Remove the binding of a key, if it has one."""
        number = self.attached.pop(key, None)
        if number is not None:
            lease = self._leases[number]
            self._note_unbound(lease, lease.keys.pop(key))
            if not (lease.life_ms or lease.keys):
                self._remove(number)

    def _note_unbound(self, lease: Lease, binding: Binding) -> None:
        self.changed_rows[_BOUND_KEY.pack(b"b", *binding)] = None
        self.expiring -= not lease.life_ms

    # --- Rows ---------------------------------------------------------------------------------------------------------

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows that have changed since the last call. The value of a removed row is None."""
        rows, self.changed_rows = self.changed_rows, {}
        return rows

    @staticmethod
    def of(rows: Iterable[tuple[bytes, bytes]]) -> "Leases":
        """Return the leases in these rows. Raises ValueError for rows that `take_changes` did not make."""
        leases = Leases()
        attached: list[tuple[Binding, int, bytes]] = []
        for key, row in rows:
            if key == TOKEN_KEY and len(row) == _TOKEN.size:
                leases.token = _TOKEN.unpack(row)[0]
            elif key[:1] == b"g" and len(key) == _LEASE_KEY.size and len(row) == _LEASE.size:
                leases._leases[_LEASE_KEY.unpack(key)[1]] = Lease(*_LEASE.unpack(row))
            elif key[:1] == b"b" and len(key) == _BOUND_KEY.size and len(row) > _BOUND.size:
                _, token, place = _BOUND_KEY.unpack(key)
                attached.append(((token, place), _BOUND.unpack_from(row)[0], row[_BOUND.size :]))
            else:
                raise ValueError(f"a row of leases has the invalid key {key!r}")
        for binding, number, key in sorted(attached):
            if number not in leases._leases or key in leases.attached:
                raise ValueError(f"a key is bound twice, or to lease {number}, which does not exist")
            leases.attach(key, number, binding)
        if max([*leases._leases, *[token for (token, _), _, _ in attached]], default=0) > leases.token:
            raise ValueError("a lease or a bound key has a number above the token counter")
        leases._by_end.update((lease.ends_ms, number) for number, lease in leases._leases.items())
        leases._ownerless = {lease.ends_ms: number for number, lease in leases._leases.items() if not lease.life_ms}
        leases.changed_rows = {}
        return leases


def is_row(key: bytes) -> bool:
    """Return whether a row in the table of sessions belongs to the leases, judging by its key."""
    return key[:1] in (TOKEN_KEY, b"g", b"b")
