"""What the commands for hashes, sets, sorted sets and lists have in common. No I/O."""

import re
import zlib
from collections.abc import Callable, Iterable, Sequence

from madkv.gateway.commands.keys import Glob
from madkv.gateway.commands.table import SYNTAX_ERROR
from madkv.gateway.limits import PATTERN_BYTES_MAX
from madkv.gateway.numbers import INTEGER_MAX, at_least, integer, symmetric_integer
from madkv.gateway.resp import NULL_ARRAY, WORD_OVERHEAD_BYTES, Error, Pairs, Refusal, Reply, check_reply_size
from madkv.gateway.values import Container, Hash, Set, SortedSet
from madkv.gateway.view import View

PAGE_MEMBERS_MIN = 1000
"""Each page of a scan reads the whole container, so a smaller COUNT is raised to this."""
NO_KEYS = "ERR numkeys should be greater than 0"
NEGATIVE_LIMIT = "ERR LIMIT can't be negative"
_CURSOR = re.compile(rb"(?:[-+]?0*([0-9]{1,20}))?")
"""What C's `strtoul` accepts."""


def choose(word: bytes, *choices: bytes) -> bytes:
    """Return a keyword in lower case. Raises Error unless it is one of the choices."""
    if word.lower() not in choices:
        raise Error(SYNTAX_ERROR)
    return word.lower()


def remove(view: View, key: bytes, container: Hash | Set | SortedSet, names: Iterable[bytes]) -> int:
    """Remove fields or members from a key's container, and return how many of them it had."""
    length = len(container)
    for name in names:
        container.pop(name, None)
    if len(container) < length:
        view.update(key, container)
    return length - len(container)


def store(view: View, key: bytes, container: Container) -> int:
    """Replace a key's value and TTL with a new container, and return its length. An empty one deletes the key."""
    if container or view.exists(key):
        view.put(key, container or None)
    return len(container)


def sample[T](view: View, items: Iterable[T], count: int) -> list[T]:
    """Return up to `count` distinct items at random. For a negative count, return that many, with repetitions."""
    if not (left := list(items)):
        return []
    if count < 0:
        check_reply_size(-count * WORD_OVERHEAD_BYTES)
        return [left[view.random.next() * len(left) >> 31] for _ in range(-count)]
    for at in range(min(count, len(left))):
        other = at + (view.random.next() * (len(left) - at) >> 31)
        left[at], left[other] = left[other], left[at]
    return left[:count]


def random_names(view: View, key: bytes, kind: type[Hash | SortedSet], words: Sequence[bytes], option: bytes) -> Reply:
    """Implement HRANDFIELD or ZRANDMEMBER. Its `option` adds the values or scores to the reply."""
    count = symmetric_integer(words[0]) if words else 1
    if len(words) > 1 and [word.lower() for word in words[1:]] != [option]:
        raise Error(SYNTAX_ERROR)
    if len(words) > 1 and abs(count) > INTEGER_MAX // 2:
        raise Error("ERR value is out of range")
    container = view.container(key, Hash) if kind is Hash else view.container(key, SortedSet)
    names = sample(view, container, count)
    if len(words) > 1:
        return Pairs((name, container[name]) for name in names)
    return names if words else next(iter(names), None)


def scan(cursor: bytes, options: Sequence[bytes], rows: Callable[[], Sequence[Sequence[bytes]]]) -> Reply:
    """Implement HSCAN, SSCAN or ZSCAN. Each of the `rows` is a name, followed by its value or score if it has one.

    A container that fits one page is returned whole, whatever the cursor, as Redis does for small ones.
    """
    if not (digits := _CURSOR.fullmatch(cursor.partition(b"\0")[0])) or int(digits[1] or 0) >= 2**64:
        raise Error("ERR invalid cursor")
    if not (found := rows()):
        return [b"0", []]
    pattern, count = b"*", 0
    for at in range(0, len(options), 2):
        if at + 1 == len(options):
            raise Error(SYNTAX_ERROR)
        if choose(options[at], b"match", b"count") == b"match":
            pattern = options[at + 1]
        elif (count := integer(options[at + 1])) < 1:
            raise Error(SYNTAX_ERROR)
    if len(pattern) > PATTERN_BYTES_MAX:
        raise Refusal(f"a pattern for members has at most {PATTERN_BYTES_MAX:,} bytes; this has {len(pattern):,}")
    glob, next_cursor = Glob(pattern), 0
    if len(found) > (count := max(count, PAGE_MEMBERS_MIN)):
        next_cursor, found = _page(found, int(digits[1] or 0), count)
    return [b"%d" % next_cursor, [word for row in found if glob.matches(row[0]) for word in row]]


def _page(rows: Sequence[Sequence[bytes]], cursor: int, count: int) -> tuple[int, list[Sequence[bytes]]]:
    """Return the next cursor, and about `count` rows from this cursor on.

    A cursor is a bound on the checksums of the names. So it needs no state, and stays valid while members come and go.
    """
    remaining = [(checksum, row) for row in rows if (checksum := zlib.crc32(row[0])) >= cursor]
    if len(remaining) <= count:
        return 0, [row for _, row in remaining]
    last = sorted([checksum for checksum, _ in remaining])[count - 1]
    return last + 1, [row for checksum, row in remaining if checksum <= last]


def pop_from_first(
    view: View,
    words: Sequence[bytes],
    ends: tuple[bytes, bytes],
    pop: Callable[[View, bytes, bytes, int], Reply],
) -> Reply:
    """Implement LMPOP or ZMPOP. Call `pop` with the first key that exists, one of the `ends`, and the count."""
    key_count = at_least(1, words[0], NO_KEYS)
    if key_count > len(words) - 2:
        raise Error(SYNTAX_ERROR)
    keys, (end, *options) = words[1 : key_count + 1], words[key_count + 1 :]
    end, count = choose(end, *ends), 1
    if len(options) >= 2 and choose(options[0], b"count"):
        count = at_least(1, options[1], "ERR count should be greater than 0")
    if len(options) not in (0, 2):
        raise Error(SYNTAX_ERROR)
    key = next((key for key in keys if view.value(key) is not None), None)
    return NULL_ARRAY if key is None else [key, pop(view, key, end, count)]
