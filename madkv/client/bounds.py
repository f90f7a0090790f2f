"""Refuses a range that is given as one positional argument, as in `delete_range("jobs/")`.

That argument looks like a prefix, but it would be `start`, so the range would run to the end of the store.
`delete_range` has two overloads, so that type checkers refuse such a call too.
"""

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, cast

from madkv.errors import InvalidArgument

Bound = bytes | str | None


def refuses_lone_bound[Method: Callable[..., Any]](method: Method) -> Method:
    """Make a method raise InvalidArgument, before it does anything, if its only bound is a positional one."""
    name = method.__name__
    one_key = ", key= for one key" if name == "watch" else ""
    message = (
        f"{name}() got only one bound: write prefix= for the keys with that prefix{one_key}, or start= or end= for a "
        "range that is open on the other side"
    )

    def check(bounds: tuple[object, ...], named: dict[str, object]) -> None:
        if not bounds or named.get("prefix") is not None:
            return
        both = [*bounds, named["end"]] if "end" in named else bounds
        # An explicit None may be the default of a wrapper, or an unset variable. Only a read can take that risk.
        if (len(both) == 1 and both[0] is not None) or (name == "delete_range" and None in both):
            raise InvalidArgument(message)

    def call(self: object, *bounds: object, **named: object) -> Any:
        check(bounds, named)
        return method(self, *bounds, **named)

    async def call_async(self: object, *bounds: object, **named: object) -> Any:
        check(bounds, named)
        return await method(self, *bounds, **named)

    return cast(Method, wraps(method)(call_async if iscoroutinefunction(method) else call))
