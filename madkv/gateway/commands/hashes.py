"""The commands for hashes. No I/O."""

from madkv.gateway.commands.containers import random_names, remove, scan
from madkv.gateway.commands.table import Kind, command, wrong_arity
from madkv.gateway.numbers import add_integers, add_long_doubles, integer, long_double
from madkv.gateway.resp import Error, Reply
from madkv.gateway.values import Hash
from madkv.gateway.view import View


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


@command("hrandfield", -2, Kind.READ)
def hrandfield(view: View, key: bytes, *words: bytes) -> Reply:
    return random_names(view, key, Hash, words, b"withvalues")


@command("hscan", -3, Kind.READ)
def hscan(view: View, key: bytes, cursor: bytes, *options: bytes) -> Reply:
    return scan(cursor, options, lambda: list(view.container(key, Hash).items()))
