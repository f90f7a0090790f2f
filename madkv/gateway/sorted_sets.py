"""The commands for sorted sets. No I/O."""

import math
from bisect import bisect_left, bisect_right
from itertools import takewhile
from operator import itemgetter

from madkv.gateway.commands import SYNTAX_ERROR, Kind, command
from madkv.gateway.containers import remove
from madkv.gateway.numbers import double, index_range, integer, nearest_double
from madkv.gateway.resp import Error, Pairs, Reply
from madkv.gateway.values import SortedSet
from madkv.gateway.view import View

Ranked = list[tuple[float, bytes]]
_ZADD_FLAGS = b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"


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


@command("zcard", 2, Kind.READ)
def zcard(view: View, key: bytes) -> Reply:
    return len(view.container(key, SortedSet))


@command("zcount", 4, Kind.READ)
def zcount(view: View, key: bytes, low: bytes, high: bytes) -> Reply:
    return len(_by_score(view, key, low, high))


@command("zrank", 3, Kind.READ)
def zrank(view: View, key: bytes, member: bytes) -> Reply:
    scores = view.container(key, SortedSet)
    return bisect_left(scores.ranked(), (scores[member], member)) if member in scores else None


@command("zremrangebyscore", 4, Kind.WRITE)
def zremrangebyscore(view: View, key: bytes, low: bytes, high: bytes) -> Reply:
    return zrem(view, key, *[member for _, member in _by_score(view, key, low, high)])


@command("zremrangebyrank", 4, Kind.WRITE)
def zremrangebyrank(view: View, key: bytes, start: bytes, stop: bytes) -> Reply:
    return zrem(view, key, *[member for _, member in _by_rank(view, key, start, stop, is_reversed=False)])


@command("zrange", -4, Kind.READ)
def zrange(view: View, key: bytes, *words: bytes) -> Reply:
    return _range(view, key, words, None)


@command("zrevrange", -4, Kind.READ)
def zrevrange(view: View, key: bytes, *words: bytes) -> Reply:
    return _range(view, key, words, {b"rev"})


@command("zrangebyscore", -4, Kind.READ)
def zrangebyscore(view: View, key: bytes, *words: bytes) -> Reply:
    return _range(view, key, words, {b"byscore"})


@command("zrevrangebyscore", -4, Kind.READ)
def zrevrangebyscore(view: View, key: bytes, *words: bytes) -> Reply:
    return _range(view, key, words, {b"byscore", b"rev"})


def _range(view: View, key: bytes, words: tuple[bytes, ...], implied: set[bytes] | None) -> Reply:
    """Implement ZRANGE, or one of its older forms, whose name has `implied` options and which accepts no others."""
    start, stop, *options = words
    flags, offset, count, at = set(implied or ()), 0, -1, 0
    while at < len(options):
        option = options[at].lower()
        if option == b"limit" and at + 2 < len(options):
            offset, count = integer(options[at + 1]), integer(options[at + 2])
            at += 2
        elif option == b"withscores" or (not implied and option in (b"rev", b"byscore") and option not in flags):
            flags.add(option)
        elif option == b"bylex" and not implied and b"byscore" not in flags:
            raise Error("ERR the option BYLEX is not supported")
        else:
            raise Error(SYNTAX_ERROR)
        at += 1
    if b"byscore" in flags:
        found = _by_score(view, key, stop, start)[::-1] if b"rev" in flags else _by_score(view, key, start, stop)
        found = [] if offset < 0 else found[offset:] if count < 0 else found[offset : offset + count]
    elif count == -1:
        found = _by_rank(view, key, start, stop, is_reversed=b"rev" in flags)
    else:
        raise Error("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if b"withscores" in flags:
        return Pairs((member, score) for score, member in found)
    return [member for _, member in found]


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
