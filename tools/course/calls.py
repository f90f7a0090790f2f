"""Chooses the fuzzer's calls and keys. Everything follows from a seed, except the run's id in the keys.

Keys are in groups of four with a common prefix, so a Scan over a group finds only keys of this run. Two thirds of the
groups start with alphanumeric characters, spread evenly from `0` to `z`. The others look like those of YCSB
(`usertable_user` and a digit). Each partition owns at least one group.

If clients share their keys, most calls at any time go to a few hot groups, with about two clients for each key. The hot
groups change every few dozen calls. So there is contention for every key, but never too much for the checker.
"""

import random
import string
from collections.abc import Iterator, Sequence
from itertools import pairwise, product

from madkv.partitions import PartitionMap
from tools.linearizability.lines import Call

ALPHANUMERIC = string.digits + string.ascii_uppercase + string.ascii_lowercase
YCSB_PREFIX = b"usertable_user"
KEYS_PER_GROUP = 4
GROUPS_PER_CLIENT = 3
"""The number if clients do not share keys. Otherwise there are SHARED_GROUPS, and one more for each
CLIENTS_PER_HOT_GROUP clients."""
SHARED_GROUPS = 12
CLIENTS_PER_HOT_GROUP = 8
HOT_CALLS = 40
"""After this many calls of one client, the hot groups change."""
HOT_SHARE = 0.8

KINDS_AND_WEIGHTS = {"PUT": 30, "SWAP": 15, "GET": 30, "DELETE": 12, "SCAN": 13}
SIZES_AND_WEIGHTS = {(4, 30): 8000, (100, 120): 1500, (1000, 1100): 480, (3000, 5000): 18, (70_000, 100_000): 2}
"""Sizes of values in bytes: short ones, those of YCSB's updates and inserts, longer ones, and some that do not fit into
one AMP value."""
_POOL_BYTES = 1 << 18


class Group:
    """Keys with a common prefix."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix.encode()
        self.keys = [self.prefix + b"%d" % number for number in range(KEYS_PER_GROUP)]


def make_groups(count: int, run: str, offset: int) -> list[Group]:
    """Return `count` groups, spread over the key space from `offset` on, in no particular order. Each key has `run`."""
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


def groups_for_the_rest(groups: Sequence[Group], run: str, partition_map: PartitionMap) -> list[Group]:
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
    """Makes values that are unique within a run."""

    def __init__(self, chance: random.Random) -> None:
        printable = bytes(range(0x21, 0x80))
        self._alphanumeric = bytes(chance.choices(ALPHANUMERIC.encode(), k=_POOL_BYTES))
        self._printable = bytes(chance.choices(printable, k=_POOL_BYTES))

    def make(self, client: int, number: int, chance: random.Random) -> bytes:
        """Return the value for the call with this number of a client."""
        (least, most), *_ = chance.choices(list(SIZES_AND_WEIGHTS), list(SIZES_AND_WEIGHTS.values()))
        size = chance.randint(least, most)
        pool = self._printable if chance.random() < 0.1 else self._alphanumeric
        start = chance.randrange(_POOL_BYTES - size)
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
        """Choose the keys. With a `partition_map` and without a number of `keys`, each partition owns some of them."""
        self.mark = run.encode()
        """A part of each key of this run, which no other key has."""
        self._conflict = conflict
        self._calls = calls
        self._seed = seed
        chance = random.Random(f"{seed}")
        least = 1 if conflict else clients
        usual = SHARED_GROUPS + clients // CLIENTS_PER_HOT_GROUP if conflict else GROUPS_PER_CLIENT * clients
        count = usual if keys is None else max(least, -(-keys // KEYS_PER_GROUP))
        self.groups = make_groups(count, run, chance.randrange(len(ALPHANUMERIC)))
        if keys is None and partition_map is not None:
            self.groups += groups_for_the_rest(self.groups, run, partition_map)
        self._order = chance.sample(self.groups, len(self.groups))
        self._hot = min(len(self.groups), -(-clients // CLIENTS_PER_HOT_GROUP))
        self._clients = clients
        self._values = Values(chance)
        alphanumeric = sorted((each for each in self.groups if not each.prefix.startswith(YCSB_PREFIX)), key=_prefix)
        # Some Scans extend into the next group. They must not include the data of benchmarks, whose keys begin with
        # `usertable`.
        self._next = {
            one.prefix: other for one, other in pairwise(alphanumeric) if not one.prefix[:1] <= b"u" <= other.prefix[:1]
        }

    @property
    def keys(self) -> list[bytes]:
        """Return all keys that clients may write, in order."""
        return sorted(key for group in self.groups for key in group.keys)

    def share(self, client: int) -> list[bytes]:
        """Return the keys that this client reads at the end: its own ones, or a part of the shared ones."""
        return [key for group in self.groups[client :: self._clients] for key in group.keys]

    def first_key(self, client: int) -> bytes:
        """Return a key that this client may use."""
        return self.groups[client % len(self.groups)].keys[0]

    def calls(self, client: int) -> Iterator[Call]:
        """Yield the calls of one client. The same seed gives the same calls, except for the run's id."""
        chance = random.Random(f"{self._seed} {client}")
        kinds, weights = list(KINDS_AND_WEIGHTS), list(KINDS_AND_WEIGHTS.values())
        for number in range(self._calls):
            group = self._group(client, number, chance)
            kind = chance.choices(kinds, weights)[0]
            key = chance.choice(group.keys)
            if kind in ("PUT", "SWAP"):
                yield Call("PUT" if kind == "PUT" else "SWAP", key, self._values.make(client, number, chance))
            elif kind == "SCAN":
                yield Call("SCAN", *self._range(group, chance))
            else:
                yield Call("GET" if kind == "GET" else "DELETE", key)

    def _group(self, client: int, number: int, chance: random.Random) -> Group:
        if not self._conflict:
            return chance.choice(self.groups[client :: self._clients])
        if chance.random() >= HOT_SHARE:
            return chance.choice(self._order)
        start = number // HOT_CALLS * self._hot
        return self._order[(start + chance.randrange(self._hot)) % len(self._order)]

    def _range(self, group: Group, chance: random.Random) -> tuple[bytes, bytes]:
        first, last = sorted(chance.choices(group.keys, k=2))
        shape = chance.random()
        if shape < 0.5:
            return first, last
        if shape < 0.85:
            return group.prefix, group.prefix + b"~"
        if shape < 0.9:
            return first, first
        if shape < 0.95:
            return last + b"x", first
        beyond = self._next.get(group.prefix) if self._conflict else None
        return (first, chance.choice(beyond.keys)) if beyond else (first + b"x", last + b"x")


def _prefix(group: Group) -> bytes:
    return group.prefix


def sample(keys: Sequence[bytes]) -> str:
    """Return the first and the last of some keys as text."""
    return f"{keys[0].decode()} to {keys[-1].decode()}"
