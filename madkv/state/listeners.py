"""How the state machine notifies the services that run beside it, without depending on them."""

from collections.abc import Callable


class Listeners[**P](list[Callable[P, object]]):
    """The callbacks for one event. A service appends its own, and calling the list calls each of them.

    They run in the middle of a log entry, so they must not modify the state machine.
    """

    def __call__(self, *arguments: P.args, **keywords: P.kwargs) -> None:
        """Notify each listener."""
        for listener in self:
            listener(*arguments, **keywords)
