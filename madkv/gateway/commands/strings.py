"""The commands for strings and counters. No I/O."""

from collections.abc import Sequence

from madkv.gateway.commands.keys import MILLISECONDS, SECONDS, changeable_ttl_ms, invalid_expire_time
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command, wrong_arity
from madkv.gateway.numbers import INTEGER_MAX, INTEGER_MIN, add_integers, add_long_doubles, integer, long_double
from madkv.gateway.resp import WORD_BYTES_MAX, Error, Reply
from madkv.gateway.values import encode_string, type_of
from madkv.gateway.view import PERMANENT, View, check_length

_UNITS_MS = {b"ex": SECONDS, b"px": MILLISECONDS, b"exat": SECONDS, b"pxat": MILLISECONDS}
_EXCLUSIVE = {b"nx", b"xx"}, {*_UNITS_MS, b"keepttl", b"persist"}
SET_FLAGS = b"nx", b"xx", b"get", b"keepttl"

Options = dict[bytes, bytes]
"""The options of SET or GETEX in lower case, with their arguments."""


def parse_options(words: Sequence[bytes], flags: Sequence[bytes]) -> Options:
    """Parse these `flags`, and the options that set a TTL. Raises Error."""
    options: Options = {}
    remaining = iter(words)
    for word in remaining:
        name = word.lower()
        argument = next(remaining, None) if name in _UNITS_MS else b"" if name in flags else None
        if argument is None:
            raise Error(SYNTAX_ERROR)
        options[name] = argument
    if len(options) > 1 and any(len(group & options.keys()) > 1 for group in _EXCLUSIVE):
        raise Error(SYNTAX_ERROR)
    return options


def ttl_in(options: Options, name: str, now_ms: int) -> int | None:
    """Return the TTL in ms that the options of a command set, or None. It is 0 or less for a time in the past."""
    for option, argument in options.items():
        if option in _UNITS_MS:
            time_ms, base_ms = integer(argument) * _UNITS_MS[option], 0 if option.endswith(b"at") else now_ms
            if not 0 < time_ms <= INTEGER_MAX - base_ms:
                raise invalid_expire_time(name)
            return time_ms + base_ms - now_ms
    return None


def _set(view: View, key: bytes, string: bytes, ttl_ms: int | None = None) -> None:
    is_expired = ttl_ms is not None and ttl_ms <= 0
    view.put(key, None if is_expired else encode_string(string), ttl_ms or PERMANENT)


@command("get", 2, Kind.READ)
def get(view: View, key: bytes) -> Reply:
    return view.string(key)


@command("mget", -2, Kind.READ)
def mget(view: View, *keys: bytes) -> Reply:
    return [view.string(key) if type_of(view.value(key) or b"") == b"string" else None for key in keys]


@command("set", -3, Kind.WRITE)
def set_(view: View, key: bytes, string: bytes, *words: bytes) -> Reply:
    options = parse_options(words, SET_FLAGS)
    ttl_ms = ttl_in(options, "set", view.now_ms)
    old = view.string(key) if b"get" in options else None
    if (b"nx" in options and view.exists(key)) or (b"xx" in options and not view.exists(key)):
        return old
    if b"keepttl" in options:
        view.update(key, string)
    else:
        _set(view, key, string, ttl_ms)
    return old if b"get" in options else "OK"


@command("setnx", 3, Kind.WRITE)
def setnx(view: View, key: bytes, string: bytes) -> Reply:
    return set_(view, key, string, b"nx") is not None


@command("setex", 4, Kind.WRITE)
def setex(view: View, key: bytes, seconds: bytes, string: bytes) -> Reply:
    _set(view, key, string, ttl_in({b"ex": seconds}, "setex", view.now_ms))
    return "OK"


@command("psetex", 4, Kind.WRITE)
def psetex(view: View, key: bytes, ms: bytes, string: bytes) -> Reply:
    _set(view, key, string, ttl_in({b"px": ms}, "psetex", view.now_ms))
    return "OK"


@command("getset", 3, Kind.WRITE)
def getset(view: View, key: bytes, string: bytes) -> Reply:
    return set_(view, key, string, b"get")


@command("getdel", 2, Kind.WRITE)
def getdel(view: View, key: bytes) -> Reply:
    if (string := view.string(key)) is not None:
        view.put(key, None)
    return string


@command("getex", -2, Kind.WRITE)
def getex(view: View, key: bytes, *words: bytes) -> Reply:
    options = parse_options(words, [b"persist"])
    if (string := view.string(key)) is not None and options:
        ttl_ms = ttl_in(options, "getex", view.now_ms)
        old_ms = changeable_ttl_ms(view, key)
        if ttl_ms is not None and ttl_ms <= 0:
            view.put(key, None)
        elif ttl_ms is not None or old_ms != PERMANENT:
            view.set_ttl(key, ttl_ms or PERMANENT)
    return string


@command("mset", -3, Kind.WRITE)
def mset(view: View, *words: bytes) -> Reply:
    if len(words) % 2:
        raise wrong_arity("mset")
    for key, string in zip(words[::2], words[1::2], strict=True):
        _set(view, key, string)
    return "OK"


@command("msetnx", -3, Kind.WRITE)
def msetnx(view: View, *words: bytes) -> Reply:
    if len(words) % 2:
        raise wrong_arity("msetnx")
    if any(map(view.exists, words[::2])):
        return 0
    mset(view, *words)
    return 1


@command("append", 3, Kind.WRITE)
def append(view: View, key: bytes, suffix: bytes) -> Reply:
    view.update(key, string := (view.string(key) or b"") + suffix)
    return len(string)


@command("strlen", 2, Kind.READ)
def strlen(view: View, key: bytes) -> Reply:
    return len(view.string(key) or b"")


@command("getrange substr", 4, Kind.READ)
def getrange(view: View, key: bytes, first: bytes, last: bytes) -> Reply:
    start, end = integer(first), integer(last)
    string = view.string(key) or b""
    if end < start < 0:
        return b""
    # Unlike in LRANGE, an end before the first byte counts as the first byte.
    start, end = (max(index + len(string), 0) if index < 0 else index for index in (start, end))
    return string[start : end + 1]


@command("setrange", 4, Kind.WRITE)
def setrange(view: View, key: bytes, offset: bytes, patch: bytes) -> Reply:
    if (start := integer(offset)) < 0:
        raise Error("ERR offset is out of range")
    string, end = view.string(key) or b"", start + len(patch)
    if patch:
        if end > WORD_BYTES_MAX:
            raise Error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
        check_length(end)
        view.update(key, string := string[:start].ljust(start, b"\0") + patch + string[end:])
    return len(string)


@command("incr", 2, Kind.WRITE)
@command("incrby", 3, Kind.WRITE)
def incrby(view: View, key: bytes, increment: bytes = b"1") -> Reply:
    number, string = integer(increment), view.string(key)
    total = add_integers(0 if string is None else integer(string), number)
    view.update(key, b"%d" % total)
    return total


@command("decr", 2, Kind.WRITE)
@command("decrby", 3, Kind.WRITE)
def decrby(view: View, key: bytes, decrement: bytes = b"1") -> Reply:
    if (number := integer(decrement)) == INTEGER_MIN:
        raise Error("ERR decrement would overflow")
    return incrby(view, key, b"%d" % -number)


@command("incrbyfloat", 3, Kind.WRITE)
def incrbyfloat(view: View, key: bytes, increment: bytes) -> Reply:
    string = view.string(key)
    total = add_long_doubles(long_double(b"0" if string is None else string), long_double(increment))
    view.update(key, total)
    return total
