"""The commands for unions, intersections and differences of sorted sets. No I/O."""

import math
import operator
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import attrs

from madkv.gateway.commands.containers import NEGATIVE_LIMIT, choose, store
from madkv.gateway.commands.sorted_sets import ranked_reply
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command
from madkv.gateway.numbers import at_least, double, integer
from madkv.gateway.resp import Error, Reply
from madkv.gateway.values import Set, SortedSet, type_of
from madkv.gateway.view import View

Scores = Mapping[bytes, float]
_AGGREGATES: dict[bytes, Callable[[float, float], float]] = {b"sum": operator.add, b"min": min, b"max": max}
_WEIGHING = b"weights", b"aggregate"


@attrs.define
class Request:
    """The inputs and options of a command."""

    inputs: list[Scores]
    weights: list[float]
    aggregate: Callable[[float, float], float] = operator.add
    has_scores: bool = False
    limit: int = 0

    def weighted_inputs(self) -> list[tuple[Scores, float]]:
        """Return them smallest first. Redis adds scores in this order, which decides how their sum is rounded."""
        return sorted(zip(self.inputs, self.weights, strict=True), key=lambda each: len(each[0]))


def _parse(name: str, view: View, words: Sequence[bytes], accepted: Sequence[bytes]) -> Request:
    if (count := integer(words[0])) < 1:
        raise Error(f"ERR at least 1 input key is needed for '{name}' command")
    if count >= len(words):
        raise Error(SYNTAX_ERROR)
    request, at = Request([_scores(view, key) for key in words[1 : count + 1]], [1.0] * count), count + 1
    while at < len(words):
        option = choose(words[at], *accepted)
        length = {b"weights": count, b"withscores": 0}.get(option, 1)
        if len(arguments := words[at + 1 : at + 1 + length]) < length:
            raise Error(SYNTAX_ERROR)
        if option == b"weights":
            request.weights = [double(each, "ERR weight value is not a float") for each in arguments]
        elif option == b"aggregate":
            request.aggregate = _AGGREGATES[choose(arguments[0], *_AGGREGATES)]
        elif option == b"limit":
            request.limit = at_least(0, arguments[0], NEGATIVE_LIMIT)
        else:
            request.has_scores = True
        at += 1 + length
    return request


def _scores(view: View, key: bytes) -> Scores:
    """Return an input. The members of a plain set have the score 1."""
    if (value := view.value(key)) is not None and type_of(value) == Set.TYPE:
        return dict.fromkeys(view.container(key, Set), 1.0)
    return view.container(key, SortedSet)


def _number(score: float) -> float:
    """Infinite scores and weights can produce NaN, which Redis counts as 0."""
    return 0.0 if math.isnan(score) else score


def _union(request: Request) -> SortedSet:
    result = SortedSet()
    for scores, weight in request.weighted_inputs():
        for member, score in scores.items():
            new = _number(weight * score)
            result[member] = _number(request.aggregate(result[member], new)) if member in result else new
    return result


def _intersection(request: Request) -> SortedSet:
    (first, weight), *others = request.weighted_inputs()
    result = SortedSet((member, _number(weight * score)) for member, score in first.items())
    for scores, weight in others:
        common = result.keys() & scores.keys()
        result = SortedSet((each, _number(request.aggregate(result[each], weight * scores[each]))) for each in common)
    return result


def _difference(request: Request) -> SortedSet:
    first, *others = request.inputs
    excluded = set[bytes]().union(*others)
    return SortedSet((member, score) for member, score in first.items() if member not in excluded)


_OPERATIONS = {"zunion": (_union, _WEIGHING), "zinter": (_intersection, _WEIGHING), "zdiff": (_difference, ())}
"""Each with the options that it accepts."""


def combine(name: str, view: View, *words: bytes) -> Reply:
    operation, accepted = _OPERATIONS[name]
    request = _parse(name, view, words, (*accepted, b"withscores"))
    return ranked_reply(operation(request).ranked(), request.has_scores)


def combine_and_store(name: str, view: View, target: bytes, *words: bytes) -> Reply:
    operation, accepted = _OPERATIONS[name]
    result = operation(_parse(name + "store", view, words, accepted))
    return store(view, target, SortedSet((member, score or 0.0) for member, score in result.items()))  # -0 becomes 0


for _name in _OPERATIONS:
    command(_name, -3, Kind.READ)(partial(combine, _name))
    command(_name + "store", -4, Kind.WRITE)(partial(combine_and_store, _name))


@command("zintercard", -3, Kind.READ)
def zintercard(view: View, *words: bytes) -> Reply:
    request = _parse("zintercard", view, words, (b"limit",))
    length = len(_intersection(request))
    return min(length, request.limit or length)
