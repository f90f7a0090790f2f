"""The deprecation of a range that is given as one positional argument, as in `delete_range("jobs/")`.

That argument looks like a prefix, but it is `start`, so the range runs to the end of the store. Each method with such a
parameter warns at run time, and has a deprecated overload for editors and type checkers. mypy needs the overload's
message as a literal.
"""

import warnings
from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, TypeVar, cast

Bound = bytes | str | None
Method = TypeVar("Method", bound=Callable[..., Any])

if TYPE_CHECKING:  # type checkers bring their own copy of this package
    from typing_extensions import deprecated as deprecated
else:

    def deprecated(message: str) -> Callable[[Method], Method]:
        """Stand in for `warnings.deprecated` of Python 3.13. An overload is never called, so this does nothing."""
        return lambda overload: overload


def warns_of_lone_bound(method: Method) -> Method:
    """Make a method issue a FutureWarning, before it does anything, if its only bound is a positional `start`."""
    name = method.__name__
    one_key = ", key= for one key" if name == "watch" else ""
    message = (
        f"{name}() with one positional bound is deprecated, because it covers every key from there to the end of the "
        f"store: write prefix= for the keys with that prefix{one_key}, or start= to keep this meaning"
    )

    def check(bounds: tuple[object, ...], named: dict[str, object]) -> None:
        ends = [*bounds[1:], named["end"]] if "end" in named else bounds[1:]
        # An explicit end of None may be the default of a wrapper. That is worth a warning only if it deletes data.
        is_lone = not ends or (name == "delete_range" and ends[0] is None)
        if is_lone and bounds and bounds[0] is not None and named.get("prefix") is None:
            warnings.warn(message, FutureWarning, stacklevel=3)

    def call(self: object, *bounds: object, **named: object) -> Any:
        check(bounds, named)
        return method(self, *bounds, **named)

    async def call_async(self: object, *bounds: object, **named: object) -> Any:
        check(bounds, named)
        return await method(self, *bounds, **named)

    return cast(Method, wraps(method)(call_async if iscoroutinefunction(method) else call))
