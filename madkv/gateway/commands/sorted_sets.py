"""The commands for sorted sets, except those that combine several. No I/O."""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from operator import itemgetter

from madkv.gateway.commands.containers import pop_from_first, random_names, remove, scan, store
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command
from madkv.gateway.numbers import at_least, double, index_range, integer, nearest_double
from madkv.gateway.resp import Error, Pairs, Reply, flattened
from madkv.gateway.values import SortedSet
from madkv.gateway.view import View

Ranked = list[tuple[float, bytes]]
_ZADD_FLAGS = b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"
_ORDERS = frozenset([b"byscore", b"bylex"])


@command("zadd", -4, Kind.WRITE)
def zadd(view: View, key: bytes, *words: bytes) -> Reply:
    flags = list(takewhile(_ZADD_FLAGS.__contains__, map(bytes.lower, words)))
    words = words[len(flags) :]
    nx, xx, gt, lt, counts_changes, increments = (flag in flags for flag in _ZADD_FLAGS)
    if len(words) % 2 or not words:
        raise Error(SYNTAX_ERROR)
    if nx and xx:
        raise Error("ERR XX and NX options at the same time are not compatible")
    if nx + gt + lt > 1:
        raise Error("ERR GT, LT, and/or NX options at the same time are not compatible")
    if increments and len(words) > 2:
        raise Error("ERR INCR option supports a single increment-element pair")
    given = list(map(double, words[::2]))
    scores = view.container(key, SortedSet)
    length, changes, accepted = len(scores), 0, None
    for score, member in zip(given, words[1::2], strict=True):
        old = scores.get(member)
        if xx if old is None else nx:
            continue
        if old is not None:
            if increments and math.isnan(score := score + old):
                raise Error("ERR resulting score is not a number (NaN)")
            if (gt and score <= old) or (lt and score >= old):
                continue
        accepted = score
        if score != old:
            scores[member] = score or 0.0  # Redis stores -0 as 0
            changes += 1
    if changes:
        view.update(key, scores)
    return accepted if increments else changes if counts_changes else len(scores) - length


@command("zincrby", 4, Kind.WRITE)
def zincrby(view: View, key: bytes, increment: bytes, member: bytes) -> Reply:
    return zadd(view, key, b"incr", increment, member)


@command("zrem", -3, Kind.WRITE)
def zrem(view: View, key: bytes, *members: bytes) -> Reply:
    return remove(view, key, view.container(key, SortedSet), members)


@command("zscore", 3, Kind.READ)
def zscore(view: View, key: bytes, member: bytes) -> Reply:
    return view.container(key, SortedSet).get(member)


@command("zmscore", -3, Kind.READ)
def zmscore(view: View, key: bytes, *members: bytes) -> Reply:
    return list(map(view.container(key, SortedSet).get, members))


@command("zcard", 2, Kind.READ)
def zcard(view: View, key: bytes) -> Reply:
    return len(view.container(key, SortedSet))


@command("zcount", 4, Kind.READ)
def zcount(view: View, key: bytes, low: bytes, high: bytes) -> Reply:
    return len(_by_score(view, key, low, high))


@command("zlexcount", 4, Kind.READ)
def zlexcount(view: View, key: bytes, low: bytes, high: bytes) -> Reply:
    return len(_by_member(view, key, low, high))


@command("zrank", 3, Kind.READ)
def zrank(view: View, key: bytes, member: bytes) -> Reply:
    scores = view.container(key, SortedSet)
    return bisect_left(scores.ranked(), (scores[member], member)) if member in scores else None


@command("zrevrank", 3, Kind.READ)
def zrevrank(view: View, key: bytes, member: bytes) -> Reply:
    return None if (rank := zrank(view, key, member)) is None else zcard(view, key) - 1 - rank


@command("zrandmember", -2, Kind.READ)
def zrandmember(view: View, key: bytes, *words: bytes) -> Reply:
    return random_names(view, key, SortedSet, words, b"withscores")


@command("zscan", -3, Kind.READ)
def zscan(view: View, key: bytes, cursor: bytes, *options: bytes) -> Reply:
    def text(score: float) -> bytes:  # Unlike other commands, this one gives large integers no exponent.
        return (b"%d" if score.is_integer() and abs(score) <= 2**62 else b"%.17g") % score

    return scan(
        cursor, options, lambda: [(name, text(score)) for score, name in view.container(key, SortedSet).ranked()]
    )


@command("zpopmin", -2, Kind.WRITE)
def zpopmin(view: View, key: bytes, *words: bytes) -> Reply:
    return _pop_command(view, key, b"min", words)


@command("zpopmax", -2, Kind.WRITE)
def zpopmax(view: View, key: bytes, *words: bytes) -> Reply:
    return _pop_command(view, key, b"max", words)


def _pop_command(view: View, key: bytes, end: bytes, words: tuple[bytes, ...]) -> Reply:
    if len(words) > 1:
        raise Error(SYNTAX_ERROR)
    popped = _pop(view, key, end, at_least(0, words[0]) if words else 1)
    return Pairs(map(tuple, popped)) if words else flattened(popped)


@command("zmpop", -4, Kind.WRITE)
def zmpop(view: View, *words: bytes) -> Reply:
    return pop_from_first(view, words, (b"min", b"max"), _pop)


def _pop(view: View, key: bytes, end: bytes, count: int) -> list[list[Reply]]:
    ranked = view.container(key, SortedSet).ranked()
    popped = (ranked if end == b"min" else ranked[::-1])[:count]
    zrem(view, key, *[member for _, member in popped])
    return [[member, score] for score, member in popped]


@command("zremrangebylex", 4, Kind.WRITE)
def zremrangebylex(view: View, key: bytes, low: bytes, high: bytes) -> Reply:
    return zrem(view, key, *[member for _, member in _by_member(view, key, low, high)])


@command("zremrangebyscore", 4, Kind.WRITE)
def zremrangebyscore(view: View, key: bytes, low: bytes, high: bytes) -> Reply:
    return zrem(view, key, *[member for _, member in _by_score(view, key, low, high)])


@command("zremrangebyrank", 4, Kind.WRITE)
def zremrangebyrank(view: View, key: bytes, start: bytes, stop: bytes) -> Reply:
    return zrem(view, key, *[member for _, member in _by_rank(view, key, start, stop, is_reversed=False)])


def range_command(implied: frozenset[bytes], view: View, key: bytes, *words: bytes) -> Reply:
    """Implement ZRANGE, or one of its older forms, whose name has `implied` options and which accepts no others."""
    accepted = {b"withscores"} if implied else {b"withscores", b"rev", b"byscore", b"bylex"}
    return ranked_reply(*_range(view, key, words, set(implied), accepted))


for _name, _implied in {
    "zrange": b"",
    "zrevrange": b"rev",
    "zrangebyscore": b"byscore",
    "zrevrangebyscore": b"byscore rev",
    "zrangebylex": b"bylex",
    "zrevrangebylex": b"bylex rev",
}.items():
    command(_name, -4, Kind.READ)(partial(range_command, frozenset(_implied.split())))


@command("zrangestore", -5, Kind.WRITE)
def zrangestore(view: View, target: bytes, source: bytes, *words: bytes) -> Reply:
    found, _ = _range(view, source, words, set(), {b"rev", b"byscore", b"bylex"})
    return store(view, target, SortedSet((member, score) for score, member in found))


def ranked_reply(found: Ranked, has_scores: bool) -> Reply:
    """Return the reply that lists these members."""
    return Pairs((member, score) for score, member in found) if has_scores else [member for _, member in found]


def _range(
    view: View, key: bytes, words: Sequence[bytes], flags: set[bytes], accepted: set[bytes]
) -> tuple[Ranked, bool]:
    """Return the members that two bounds and some options select, and whether the options ask for scores."""
    start, stop, *options = words
    offset, count, at = 0, -1, 0
    while at < len(options):
        option = options[at].lower()
        if option == b"limit" and at + 2 < len(options):
            offset, count = integer(options[at + 1]), integer(options[at + 2])
            at += 2
        elif option in accepted:
            flags.add(option)
            if option != b"withscores":  # only this one may be repeated
                accepted -= _ORDERS if option in _ORDERS else {option}
        else:
            raise Error(SYNTAX_ERROR)
        at += 1
    if flags >= {b"bylex", b"withscores"}:
        raise Error("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if flags & _ORDERS:
        between = _by_member if b"bylex" in flags else _by_score
        found = between(view, key, stop, start)[::-1] if b"rev" in flags else between(view, key, start, stop)
        found = [] if offset < 0 else found[offset:] if count < 0 else found[offset : offset + count]
    elif count == -1:
        found = _by_rank(view, key, start, stop, is_reversed=b"rev" in flags)
    else:
        raise Error("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    return found, b"withscores" in flags


def _by_rank(view: View, key: bytes, start: bytes, stop: bytes, *, is_reversed: bool) -> Ranked:
    first, last, ranked = integer(start), integer(stop), view.container(key, SortedSet).ranked()
    return (ranked[::-1] if is_reversed else ranked)[index_range(first, last, len(ranked))]


def _by_score(view: View, key: bytes, low: bytes, high: bytes) -> Ranked:
    """Return the members between two bounds. A bound that starts with `(` is exclusive."""
    lowest, highest, ranked = _bound(low), _bound(high), view.container(key, SortedSet).ranked()
    start = (bisect_right if low.startswith(b"(") else bisect_left)(ranked, lowest, key=itemgetter(0))
    end = (bisect_left if high.startswith(b"(") else bisect_right)(ranked, highest, key=itemgetter(0))
    return ranked[start:end]


def _bound(word: bytes) -> float:
    text = word.removeprefix(b"(").partition(b"\0")[0]
    if (score := nearest_double(text.lstrip()) if text else 0.0) is None:
        raise Error("ERR min or max is not a float")
    return score


def _by_member(view: View, key: bytes, low: bytes, high: bytes) -> Ranked:
    """Return the members between two bounds in byte order. As in Redis, all scores should be equal."""
    lowest, highest = _member_bound(low, exclusive=1), _member_bound(high, exclusive=-1)
    return [each for each in view.container(key, SortedSet).ranked() if lowest <= (0, each[1], 0) <= highest]


def _member_bound(word: bytes, exclusive: int) -> tuple[int, bytes, int]:
    """Return a bound to compare with `(0, member, 0)`. `exclusive` moves one that starts with `(` off its member."""
    if word in (b"-", b"+"):
        return (1 if word == b"+" else -1), b"", 0
    if not word.startswith((b"(", b"[")):
        raise Error("ERR min or max not valid string range item")
    return 0, word[1:], exclusive if word.startswith(b"(") else 0
