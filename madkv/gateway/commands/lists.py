"""The commands for lists. No I/O."""

from madkv.gateway.commands.containers import choose, pop_from_first
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command, wrong_arity
from madkv.gateway.numbers import at_least, index_range, integer
from madkv.gateway.resp import NULL_ARRAY, Error, Reply
from madkv.gateway.values import List
from madkv.gateway.view import View

LEFT, RIGHT = b"left", b"right"
ZERO_RANK = (
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from "
    "the end of the list"
)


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


@command("lpushx", -3, Kind.WRITE)
def lpushx(view: View, key: bytes, *new: bytes) -> Reply:
    return 0 if view.value(key) is None else lpush(view, key, *new)


@command("rpushx", -3, Kind.WRITE)
def rpushx(view: View, key: bytes, *new: bytes) -> Reply:
    return 0 if view.value(key) is None else rpush(view, key, *new)


@command("lpop", -2, Kind.WRITE)
def lpop(view: View, key: bytes, *words: bytes) -> Reply:
    return _pop_command("lpop", LEFT, view, key, words)


@command("rpop", -2, Kind.WRITE)
def rpop(view: View, key: bytes, *words: bytes) -> Reply:
    return _pop_command("rpop", RIGHT, view, key, words)


def _pop_command(name: str, end: bytes, view: View, key: bytes, words: tuple[bytes, ...]) -> Reply:
    if len(words) > 1:
        raise wrong_arity(name)
    count = at_least(0, words[0]) if words else 1
    if view.value(key) is None:
        return NULL_ARRAY if words else None
    popped = _pop(view, key, end, count)
    return popped if words else popped[0]


@command("lmpop", -4, Kind.WRITE)
def lmpop(view: View, *words: bytes) -> Reply:
    return pop_from_first(view, words, (LEFT, RIGHT), _pop)


def _pop(view: View, key: bytes, end: bytes, count: int) -> list[bytes]:
    elements = view.container(key, List)
    part = slice(count) if end == LEFT else slice(-1, -count - 1, -1)
    if popped := elements[part]:
        del elements[part]
        view.update(key, elements)
    return popped


@command("lmove", 5, Kind.WRITE)
def lmove(view: View, source: bytes, target: bytes, source_end: bytes, target_end: bytes) -> Reply:
    source_end, target_end = choose(source_end, LEFT, RIGHT), choose(target_end, LEFT, RIGHT)
    view.value(target)  # fetch both keys at once
    if not (elements := view.container(source, List)):
        return None
    # Push before removing: a list that rotates must never be empty, or it would lose its TTL.
    element = elements[0 if source_end == LEFT else -1]
    (lpush if target_end == LEFT else rpush)(view, target, element)
    _pop(view, source, source_end, 1)
    return element


@command("rpoplpush", 3, Kind.WRITE)
def rpoplpush(view: View, source: bytes, target: bytes) -> Reply:
    return lmove(view, source, target, RIGHT, LEFT)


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
    if view.value(key) is not None:
        view.update(key, List(kept))
    return "OK"


@command("lset", 4, Kind.WRITE)
def lset(view: View, key: bytes, index: bytes, element: bytes) -> Reply:
    if not (elements := view.container(key, List)):
        raise Error("ERR no such key")
    if not -len(elements) <= integer(index) < len(elements):
        raise Error("ERR index out of range")
    elements[int(index)] = element
    view.update(key, elements)
    return "OK"


@command("linsert", 5, Kind.WRITE)
def linsert(view: View, key: bytes, side: bytes, pivot: bytes, element: bytes) -> Reply:
    is_after = choose(side, b"before", b"after") == b"after"
    if pivot not in (elements := view.container(key, List)):
        return -1 if elements else 0
    elements.insert(elements.index(pivot) + is_after, element)
    view.update(key, elements)
    return len(elements)


@command("lrem", 4, Kind.WRITE)
def lrem(view: View, key: bytes, count: bytes, element: bytes) -> Reply:
    number, elements = integer(count), view.container(key, List)
    places = [at for at, each in enumerate(elements) if each == element]
    if removed := set(places[:number] if number > 0 else places[number:]):
        view.update(key, List(each for at, each in enumerate(elements) if at not in removed))
    return len(removed)


@command("lpos", -3, Kind.READ)
def lpos(view: View, key: bytes, element: bytes, *words: bytes) -> Reply:
    rank, count, length_max = 1, None, 0
    for at in range(0, len(words), 2):
        if at + 1 == len(words):
            raise Error(SYNTAX_ERROR)
        option = choose(words[at], b"rank", b"count", b"maxlen")
        if option == b"count":
            count = at_least(0, words[at + 1], "ERR COUNT can't be negative")
        elif option == b"maxlen":
            length_max = at_least(0, words[at + 1], "ERR MAXLEN can't be negative")
        elif not (rank := integer(words[at + 1])):
            raise Error(ZERO_RANK)
    elements = view.container(key, List)
    searched = range(len(elements))[:: 1 if rank > 0 else -1][: length_max or None]
    places = [at for at in searched if elements[at] == element][abs(rank) - 1 :]
    return next(iter(places), None) if count is None else places[: count or None]
