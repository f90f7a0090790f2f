"""Generates the fuzzer's keys and calls. Everything is determined by the seed, except the run id in the keys.

Keys come in groups of four with a common prefix, so a Scan over a group finds only this run's keys. Two thirds of the
groups start with an alphanumeric character, spread evenly from `0` to `z`; the rest resemble YCSB keys
(`usertable_user` and a digit). Every partition owns at least one group.

When clients share keys, most calls go to a few hot groups, with about two clients per key. The hot set rotates every
few dozen calls, so every key sees contention, but never more than the checker can handle.
"""

import random
import string
from collections.abc import Iterator, Sequence
from itertools import pairwise, product

from madkv.model.partitions import PartitionMap
from tools.linearizability.lines import Call

ALPHANUMERIC = string.digits + string.ascii_uppercase + string.ascii_lowercase
YCSB_PREFIX = b"usertable_user"
KEYS_PER_GROUP = 4
GROUPS_PER_CLIENT = 3
"""Applies to disjoint keys. With shared keys there are SHARED_GROUPS, plus one per CLIENTS_PER_HOT_GROUP clients."""
SHARED_GROUPS = 12
CLIENTS_PER_HOT_GROUP = 8
HOT_CALLS = 40
"""Calls per client between rotations of the hot set."""
HOT_SHARE = 0.8

KINDS_AND_WEIGHTS = {"PUT": 30, "SWAP": 15, "GET": 30, "DELETE": 12, "SCAN": 13}
SIZES_AND_WEIGHTS = {(4, 30): 8000, (100, 120): 1500, (1000, 1100): 480, (3000, 5000): 18, (70_000, 100_000): 2}
"""Value size ranges in bytes: short, YCSB update, YCSB insert, long, and too large for a single AMP value."""
_POOL_BYTES = 1 << 18


class Group:
    """Keys with a common prefix."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix.encode()
        self.keys = [self.prefix + b"%d" % number for number in range(KEYS_PER_GROUP)]


def make_groups(count: int, run: str, offset: int) -> list[Group]:
    """Return `count` unordered groups, spread over the key space starting at `offset`. Every key contains `run`."""
    alphanumeric = count - count // 3
    groups = []
    for number in range(count):
        if number % 3 == 2:
            start = f"{YCSB_PREFIX.decode()}{(number // 3 + offset) % 10}"
        else:
            place = (number - number // 3) * len(ALPHANUMERIC) // alphanumeric
            start = ALPHANUMERIC[(place + offset) % len(ALPHANUMERIC)]
        groups.append(Group(f"{start}{run}{number:03}"))
    return groups


def groups_for_uncovered_partitions(groups: Sequence[Group], run: str, partition_map: PartitionMap) -> list[Group]:
    """Return one group for each partition that owns none of `groups`."""
    missing = set(partition_map.owners) - {partition_map.partition_of(group.prefix) for group in groups}
    found: list[Group] = []
    for start in map("".join, product(ALPHANUMERIC, repeat=2)):
        if not missing:
            break
        group = Group(f"{start}{run}{len(groups) + len(found):03}")
        owner = partition_map.partition_of(group.prefix)
        if owner in missing:
            missing.remove(owner)
            found.append(group)
    return found


class Values:
    """Generates values that are unique within a run."""

    def __init__(self, rng: random.Random) -> None:
        printable = bytes(range(0x21, 0x80))
        self._alphanumeric = bytes(rng.choices(ALPHANUMERIC.encode(), k=_POOL_BYTES))
        self._printable = bytes(rng.choices(printable, k=_POOL_BYTES))

    def make(self, client: int, number: int, rng: random.Random) -> bytes:
        """Return the value for a client's call with this number."""
        (least, most), *_ = rng.choices(list(SIZES_AND_WEIGHTS), list(SIZES_AND_WEIGHTS.values()))
        size = rng.randint(least, most)
        pool = self._printable if rng.random() < 0.1 else self._alphanumeric
        start = rng.randrange(_POOL_BYTES - size)
        return b"c%dn%dx" % (client, number) + pool[start : start + size]


class Plan:
    """The calls of all clients of one run."""

    def __init__(
        self,
        clients: int,
        conflict: bool,
        calls: int,
        seed: int,
        run: str,
        keys: int | None,
        partition_map: PartitionMap | None = None,
    ) -> None:
        """Choose the keys. Given a `partition_map`, add some if necessary to cover every partition."""
        self.mark = run.encode()
        """A substring that identifies this run's keys."""
        self._conflict = conflict
        self._calls = calls
        self._seed = seed
        rng = random.Random(f"{seed}")
        least = 1 if conflict else clients
        usual = SHARED_GROUPS + clients // CLIENTS_PER_HOT_GROUP if conflict else GROUPS_PER_CLIENT * clients
        count = usual if keys is None else max(least, -(-keys // KEYS_PER_GROUP))
        self.groups = make_groups(count, run, rng.randrange(len(ALPHANUMERIC)))
        if partition_map is not None:
            self.groups += groups_for_uncovered_partitions(self.groups, run, partition_map)
        self._order = rng.sample(self.groups, len(self.groups))
        self._hot = min(len(self.groups), -(-clients // CLIENTS_PER_HOT_GROUP))
        self._clients = clients
        self._values = Values(rng)
        alphanumeric = sorted((each for each in self.groups if not each.prefix.startswith(YCSB_PREFIX)), key=_prefix)
        # Some Scans extend into the next group. They must avoid benchmark data, whose keys start with `usertable`.
        self._next = {
            one.prefix: other for one, other in pairwise(alphanumeric) if not one.prefix[:1] <= b"u" <= other.prefix[:1]
        }

    @property
    def keys(self) -> list[bytes]:
        """All keys that clients may write, sorted."""
        return sorted(key for group in self.groups for key in group.keys)

    def share(self, client: int) -> list[bytes]:
        """Return the keys that this client reads back at the end: its own, or its slice of the shared keys."""
        return [key for group in self.groups[client :: self._clients] for key in group.keys]

    def first_key(self, client: int) -> bytes:
        """Return a key that this client may use."""
        return self.groups[client % len(self.groups)].keys[0]

    def calls(self, client: int) -> Iterator[Call]:
        """Yield one client's calls. The same seed gives the same calls, apart from the run id."""
        rng = random.Random(f"{self._seed} {client}")
        kinds, weights = list(KINDS_AND_WEIGHTS), list(KINDS_AND_WEIGHTS.values())
        for number in range(self._calls):
            group = self._group(client, number, rng)
            kind = rng.choices(kinds, weights)[0]
            key = rng.choice(group.keys)
            if kind in ("PUT", "SWAP"):
                yield Call("PUT" if kind == "PUT" else "SWAP", key, self._values.make(client, number, rng))
            elif kind == "SCAN":
                yield Call("SCAN", *self._range(group, rng))
            else:
                yield Call("GET" if kind == "GET" else "DELETE", key)

    def _group(self, client: int, number: int, rng: random.Random) -> Group:
        if not self._conflict:
            return rng.choice(self.groups[client :: self._clients])
        if rng.random() >= HOT_SHARE:
            return rng.choice(self._order)
        start = number // HOT_CALLS * self._hot
        return self._order[(start + rng.randrange(self._hot)) % len(self._order)]

    def _range(self, group: Group, rng: random.Random) -> tuple[bytes, bytes]:
        first, last = sorted(rng.choices(group.keys, k=2))
        shape = rng.random()
        if shape < 0.5:
            return first, last
        if shape < 0.85:
            return group.prefix, group.prefix + b"~"
        if shape < 0.9:
            return first, first
        if shape < 0.95:
            return last + b"x", first
        beyond = self._next.get(group.prefix) if self._conflict else None
        return (first, rng.choice(beyond.keys)) if beyond else (first + b"x", last + b"x")


def _prefix(group: Group) -> bytes:
    return group.prefix


def sample(keys: Sequence[bytes]) -> str:
    """Format a sorted list of keys as "first to last"."""
    return f"{keys[0].decode()} to {keys[-1].decode()}"
