"""The commands for sets. No I/O."""

from collections.abc import Sequence
from functools import partial

from madkv.gateway.commands.containers import NEGATIVE_LIMIT, NO_KEYS, remove, sample, scan, store
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command
from madkv.gateway.numbers import at_least, is_integer, symmetric_integer
from madkv.gateway.resp import Error, Members, Reply
from madkv.gateway.values import Set
from madkv.gateway.view import View


@command("sadd", -3, Kind.WRITE)
def sadd(view: View, key: bytes, *new: bytes) -> Reply:
    members = view.container(key, Set)
    length = len(members)
    members.update(dict.fromkeys(new))
    if len(members) > length:
        view.update(key, members)
    return len(members) - length


@command("srem", -3, Kind.WRITE)
def srem(view: View, key: bytes, *members: bytes) -> Reply:
    return remove(view, key, view.container(key, Set), members)


@command("smembers", 2, Kind.READ)
def smembers(view: View, key: bytes) -> Reply:
    return _listed(view.container(key, Set))


@command("sscan", -3, Kind.READ)
def sscan(view: View, key: bytes, cursor: bytes, *options: bytes) -> Reply:
    return scan(cursor, options, lambda: [[member] for member in _listed(view.container(key, Set))])


def _listed(members: Set) -> Members:
    # Redis promises no order, but it returns small sets of integers sorted, and programs come to rely on that.
    return Members(sorted(members, key=int) if all(map(is_integer, members)) else members)


@command("sismember", 3, Kind.READ)
def sismember(view: View, key: bytes, member: bytes) -> Reply:
    return member in view.container(key, Set)


@command("smismember", -3, Kind.READ)
def smismember(view: View, key: bytes, *candidates: bytes) -> Reply:
    members = view.container(key, Set)
    return [each in members for each in candidates]


@command("scard", 2, Kind.READ)
def scard(view: View, key: bytes) -> Reply:
    return len(view.container(key, Set))


@command("spop", -2, Kind.WRITE)
def spop(view: View, key: bytes, *words: bytes) -> Reply:
    if len(words) > 1:
        raise Error(SYNTAX_ERROR)
    count = at_least(0, words[0]) if words else 1
    members = view.container(key, Set)
    popped = Members(sample(view, members, count))
    remove(view, key, members, popped)
    return popped if words else next(iter(popped), None)


@command("srandmember", -2, Kind.READ)
def srandmember(view: View, key: bytes, *words: bytes) -> Reply:
    if len(words) > 1:
        raise Error(SYNTAX_ERROR)
    count = symmetric_integer(words[0]) if words else 1
    chosen = sample(view, view.container(key, Set), count)
    return chosen if words else next(iter(chosen), None)


@command("smove", 4, Kind.WRITE)
def smove(view: View, source: bytes, target: bytes, member: bytes) -> Reply:
    view.value(target)  # fetch both keys at once
    if not (members := view.container(source, Set)):
        return 0
    view.container(target, Set)  # check its type before anything changes
    if member not in members or source == target:
        return member in members
    srem(view, source, member)
    sadd(view, target, member)
    return 1


def _combined(operation: str, view: View, keys: Sequence[bytes]) -> Set:
    first, *others = (view.container(key, Set) for key in keys)
    members = Set(first)
    for other in others:
        if operation == "sunion":
            members |= other
        else:
            members = Set.from_items([each for each in members if (each in other) == (operation == "sinter")])
    return members


def combine(operation: str, view: View, *keys: bytes) -> Reply:
    return _listed(_combined(operation, view, keys))


def combine_and_store(operation: str, view: View, target: bytes, *keys: bytes) -> Reply:
    return store(view, target, _combined(operation, view, keys))


for _name in ("sdiff", "sinter", "sunion"):
    command(_name, -2, Kind.READ)(partial(combine, _name))
    command(_name + "store", -3, Kind.WRITE)(partial(combine_and_store, _name))


@command("sintercard", -3, Kind.READ)
def sintercard(view: View, key_count: bytes, *words: bytes) -> Reply:
    if (count := at_least(1, key_count, NO_KEYS)) > len(words):
        raise Error("ERR Number of keys can't be greater than number of args")
    limit = 0
    for at in range(count, len(words), 2):
        if words[at].lower() != b"limit" or at + 1 == len(words):
            raise Error(SYNTAX_ERROR)
        limit = at_least(0, words[at + 1], NEGATIVE_LIMIT)
    length = len(_combined("sinter", view, words[:count]))
    return min(length, limit or length)
