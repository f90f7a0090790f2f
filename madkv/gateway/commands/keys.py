"""The commands for keys of any type, and for their TTLs. No I/O."""

import re
from functools import partial
from itertools import islice, takewhile

from madkv.gateway.commands.table import Kind, command
from madkv.gateway.limits import LONG_KEY_BYTES_MAX
from madkv.gateway.numbers import INTEGER_MAX, INTEGER_MIN, integer
from madkv.gateway.resp import Error, Reply, as_text
from madkv.gateway.values import type_of
from madkv.gateway.view import LEASED, PERMANENT, View

SECONDS, MILLISECONDS = 1000, 1
"""The units of times in arguments and replies, in ms."""

_GLOB_TOKEN = re.compile(rb"\*+|\[(\^?)((?:\\.|[^\]]-.|[^\]])*+)\]?|\\?.", re.DOTALL)
_CLASS_ITEM = re.compile(rb"\\(.)|(.)-(.)|(.)", re.DOTALL)


class Glob:
    """A pattern of KEYS or SCAN, with `*`, `?`, `[a-c]`, `[^a]` and backslash escapes."""

    def __init__(self, pattern: bytes) -> None:
        self._pattern = pattern
        # Each token except a run of stars matches one byte, and two such runs are never adjacent. So a pattern with
        # this many tokens cannot match any key, and the rest of it can be ignored. A member can be longer than a key,
        # but its pattern is limited to PATTERN_BYTES_MAX, so nothing of that is ignored.
        tokens = list(islice(_GLOB_TOKEN.finditer(pattern), 2 * LONG_KEY_BYTES_MAX + 2))
        self.start = b"".join([each[0][-1:] for each in takewhile(lambda each: each[0][:1] not in b"*?[", tokens)])
        """The bytes that every match starts with."""
        parts = [b""]  # the expressions between the stars
        for token in tokens:
            if token[0].startswith(b"*"):
                parts.append(b"")
            else:
                parts[-1] += self._expression(token)
        # The first occurrence of each inner part will do. Atomic groups rule out exponential backtracking.
        inner = b"".join([b"(?>.*?%b)" % part for part in parts[1:-1]])
        self._regex = re.compile(parts[0] + inner + (b".*" + parts[-1] if len(parts) > 1 else b""), re.DOTALL)

    @staticmethod
    def _expression(token: re.Match[bytes]) -> bytes:
        if token[2] is None:
            return b"." if token[0] == b"?" else re.escape(token[0][-1:])
        listed: set[int] = set()
        for ends in {b"".join(item) for item in _CLASS_ITEM.findall(token[2])}:
            listed.update(range(min(ends), max(ends) + 1))
        if not listed:
            return b"." if token[1] else b"(?!)"
        return b"[%b%b]" % (token[1], b"".join([b"\\x%02x" % byte for byte in sorted(listed)]))

    def matches(self, key: bytes) -> bool:
        """Return whether the whole key matches."""
        return self._regex.fullmatch(key) is not None if key else self._pattern in (b"", b"*")

    def matches_channel(self, channel: bytes) -> bool:
        """Like `matches`, except that in Redis `*` does not match the empty channel."""
        return self.matches(channel) if channel else not self._pattern


@command("del unlink", -2, Kind.WRITE)
def delete(view: View, *keys: bytes) -> Reply:
    count = 0
    for key in keys:
        if view.exists(key):
            view.put(key, None)
            count += 1
    return count


@command("exists touch", -2, Kind.INSPECT)
def exists(view: View, *keys: bytes) -> Reply:
    return sum(map(view.exists, keys))


@command("type", 2, Kind.READ)
def type_(view: View, key: bytes) -> Reply:
    return "none" if (value := view.value(key)) is None else type_of(value).decode()


@command("keys", 2, Kind.INSPECT)
def keys(view: View, pattern: bytes) -> Reply:
    glob = Glob(pattern)
    return list(filter(glob.matches, view.keys(glob.start)))


@command("rename", 3, Kind.WRITE)
def rename(view: View, source: bytes, target: bytes) -> Reply:
    value = view.value(source)
    if (ttl_ms := changeable_ttl_ms(view, source)) is None:
        raise Error("ERR no such key")
    if source != target:
        view.put(source, None)
        view.put(target, value, ttl_ms)
    return "OK"


@command("renamenx", 3, Kind.WRITE)
def renamenx(view: View, source: bytes, target: bytes) -> Reply:
    if view.exists(target) and view.exists(source):
        return 0
    rename(view, source, target)
    return 1


def changeable_ttl_ms(view: View, key: bytes) -> int | None:
    """Return `view.ttl_ms` for a command that changes it. Raises Error if the key belongs to a lock or lease."""
    if (ttl_ms := view.ttl_ms(key)) == LEASED:
        raise Error("LEASED the key is attached to a lease or lock, which decides when it expires")
    return ttl_ms


def invalid_expire_time(name: str) -> Error:
    """Return the error for a time that is out of range."""
    return Error(f"ERR invalid expire time in '{name}' command")


def expire(name: str, unit_ms: int, view: View, key: bytes, time: bytes, *options: bytes) -> Reply:
    for option in options:
        if option.lower() not in (b"nx", b"xx", b"gt", b"lt"):
            raise Error(f"ERR Unsupported option {as_text(option)}".rstrip("\r\n"))
    flags = {option.lower() for option in options}
    if b"nx" in flags and len(flags) > 1:
        raise Error("ERR NX and XX, GT or LT options at the same time are not compatible")
    if flags >= {b"gt", b"lt"}:
        raise Error("ERR GT and LT options at the same time are not compatible")
    time_ms, base_ms = integer(time) * unit_ms, 0 if name.endswith("at") else view.now_ms
    if not INTEGER_MIN <= time_ms <= INTEGER_MAX - base_ms:
        raise invalid_expire_time(name)
    new_ms = time_ms + base_ms - view.now_ms
    if (old_ms := changeable_ttl_ms(view, key)) is None:
        return 0
    if old_ms == PERMANENT:
        holds = {b"nx": True, b"xx": False, b"gt": False, b"lt": True}
    else:
        holds = {b"nx": False, b"xx": True, b"gt": new_ms > old_ms, b"lt": new_ms < old_ms}
    if not all(holds[flag] for flag in flags):
        return 0
    if new_ms > 0:
        view.set_ttl(key, new_ms)
    else:
        view.put(key, None)
    return 1


def ttl_reply(name: str, ttl_ms: int | None, now_ms: int) -> int:
    """Return the reply of TTL, PTTL, EXPIRETIME or PEXPIRETIME for the result of `View.ttl_ms`."""
    if ttl_ms is None or ttl_ms in (PERMANENT, LEASED):
        return -2 if ttl_ms is None else -1
    time_ms = ttl_ms if name.endswith("ttl") else now_ms + ttl_ms
    return time_ms if name.startswith("p") else (time_ms + 500) // 1000


def ttl(name: str, view: View, key: bytes) -> Reply:
    return ttl_reply(name, view.ttl_ms(key), view.now_ms)


for _name in ("expire", "expireat", "pexpire", "pexpireat"):
    command(_name, -3, Kind.WRITE)(partial(expire, _name, MILLISECONDS if _name.startswith("p") else SECONDS))
for _name in ("ttl", "pttl", "expiretime", "pexpiretime"):
    command(_name, 2, Kind.INSPECT)(partial(ttl, _name))


@command("persist", 2, Kind.WRITE)
def persist(view: View, key: bytes) -> Reply:
    if changeable_ttl_ms(view, key) in (None, PERMANENT):
        return 0
    view.set_ttl(key, PERMANENT)
    return 1
