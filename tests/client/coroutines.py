"""Runs coroutines without an event loop."""

from collections.abc import Coroutine
from typing import Any


def finished[T](work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        work.close()
    raise AssertionError("the coroutine waits for an event loop")
