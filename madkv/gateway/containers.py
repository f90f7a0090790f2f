"""The commands for hashes, sets and lists. No I/O."""

from madkv.gateway.commands import SYNTAX_ERROR, Kind, command, wrong_arity
from madkv.gateway.numbers import (
    add_integers,
    add_long_doubles,
    index_range,
    integer,
    is_integer,
    long_double,
    non_negative,
)
from madkv.gateway.resp import NULL_ARRAY, Error, Members, Reply
from madkv.gateway.values import Hash, List, Set, SortedSet
from madkv.gateway.view import View


def remove(view: View, key: bytes, container: Hash | Set | SortedSet, names: tuple[bytes, ...] | list[bytes]) -> int:
    """Remove fields or members from a key's container, and return how many of them it had."""
    length = len(container)
    for name in names:
        container.pop(name, None)
    if len(container) < length:
        view.update(key, container)
    return length - len(container)


# --- Hashes -----------------------------------------------------------------------------------------------------------


@command("hset", -4, Kind.WRITE)
def hset(view: View, key: bytes, *words: bytes) -> Reply:
    if len(words) % 2:
        raise wrong_arity("hset")
    fields = view.container(key, Hash)
    length = len(fields)
    fields.update(zip(words[::2], words[1::2], strict=True))
    view.update(key, fields)
    return len(fields) - length


@command("hmset", -4, Kind.WRITE)
def hmset(view: View, key: bytes, *words: bytes) -> Reply:
    if len(words) % 2:
        raise wrong_arity("hmset")
    hset(view, key, *words)
    return "OK"


@command("hsetnx", 4, Kind.WRITE)
def hsetnx(view: View, key: bytes, field: bytes, value: bytes) -> Reply:
    return 0 if field in view.container(key, Hash) else hset(view, key, field, value)


@command("hget", 3, Kind.READ)
def hget(view: View, key: bytes, field: bytes) -> Reply:
    return view.container(key, Hash).get(field)


@command("hmget", -3, Kind.READ)
def hmget(view: View, key: bytes, *fields: bytes) -> Reply:
    return list(map(view.container(key, Hash).get, fields))


@command("hgetall", 2, Kind.READ)
def hgetall(view: View, key: bytes) -> Reply:
    return dict(view.container(key, Hash))


@command("hdel", -3, Kind.WRITE)
def hdel(view: View, key: bytes, *fields: bytes) -> Reply:
    return remove(view, key, view.container(key, Hash), fields)


@command("hexists", 3, Kind.READ)
def hexists(view: View, key: bytes, field: bytes) -> Reply:
    return field in view.container(key, Hash)


@command("hlen", 2, Kind.READ)
def hlen(view: View, key: bytes) -> Reply:
    return len(view.container(key, Hash))


@command("hstrlen", 3, Kind.READ)
def hstrlen(view: View, key: bytes, field: bytes) -> Reply:
    return len(view.container(key, Hash).get(field, b""))


@command("hkeys", 2, Kind.READ)
def hkeys(view: View, key: bytes) -> Reply:
    return list(view.container(key, Hash))


@command("hvals", 2, Kind.READ)
def hvals(view: View, key: bytes) -> Reply:
    return list(view.container(key, Hash).values())


@command("hincrby", 4, Kind.WRITE)
def hincrby(view: View, key: bytes, field: bytes, increment: bytes) -> Reply:
    number, old = integer(increment), view.container(key, Hash).get(field, b"0")
    total = add_integers(integer(old, "ERR hash value is not an integer"), number)
    hset(view, key, field, b"%d" % total)
    return total


@command("hincrbyfloat", 4, Kind.WRITE)
def hincrbyfloat(view: View, key: bytes, field: bytes, increment: bytes) -> Reply:
    if isinstance(number := long_double(increment), float):
        raise Error("ERR value is NaN or Infinity")
    old = view.container(key, Hash).get(field, b"0")
    total = add_long_doubles(long_double(old, "ERR hash value is not a float"), number)
    hset(view, key, field, total)
    return total


# --- Sets -------------------------------------------------------------------------------------------------------------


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
    members = view.container(key, Set)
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
    count = non_negative(words[0]) if words else 1
    members = view.container(key, Set)
    left = list(members)
    popped = Members(left.pop(view.random.next() * len(left) >> 31) for _ in range(min(count, len(left))))
    remove(view, key, members, popped)
    return popped if words else next(iter(popped), None)


# --- Lists ------------------------------------------------------------------------------------------------------------


@command("lpush", -3, Kind.WRITE)
def lpush(view: View, key: bytes, *new: bytes) -> Reply:
    elements = view.container(key, List)
    elements[:0] = reversed(new)
    view.update(key, elements)
    return len(elements)


@command("rpush", -3, Kind.WRITE)
def rpush(view: View, key: bytes, *new: bytes) -> Reply:
    elements = view.container(key, List)
    elements += new
    view.update(key, elements)
    return len(elements)


@command("lpop", -2, Kind.WRITE)
def lpop(view: View, key: bytes, *words: bytes) -> Reply:
    return _pop("lpop", view, key, words)


@command("rpop", -2, Kind.WRITE)
def rpop(view: View, key: bytes, *words: bytes) -> Reply:
    return _pop("rpop", view, key, words)


def _pop(name: str, view: View, key: bytes, words: tuple[bytes, ...]) -> Reply:
    if len(words) > 1:
        raise wrong_arity(name)
    count = non_negative(words[0]) if words else 1
    if not (elements := view.container(key, List)):
        return NULL_ARRAY if words else None
    part = slice(count) if name == "lpop" else slice(-1, -count - 1, -1)
    if popped := elements[part]:
        del elements[part]
        view.update(key, elements)
    return popped if words else popped[0]


@command("llen", 2, Kind.READ)
def llen(view: View, key: bytes) -> Reply:
    return len(view.container(key, List))


@command("lindex", 3, Kind.READ)
def lindex(view: View, key: bytes, index: bytes) -> Reply:
    elements = view.container(key, List)
    return elements[int(index)] if elements and -len(elements) <= integer(index) < len(elements) else None


@command("lrange", 4, Kind.READ)
def lrange(view: View, key: bytes, start: bytes, stop: bytes) -> Reply:
    first, last, elements = integer(start), integer(stop), view.container(key, List)
    return elements[index_range(first, last, len(elements))]


@command("ltrim", 4, Kind.WRITE)
def ltrim(view: View, key: bytes, start: bytes, stop: bytes) -> Reply:
    kept = lrange(view, key, start, stop)
    if view.exists(key):
        view.update(key, List(kept))
    return "OK"
