"""Tells whether a program's function has failed because of an outage, or by a fault of its own. No I/O."""

from madkv.errors import LeaseLost, OutcomeUnknown, OutOfSpace, TimedOut

OUTAGES = LeaseLost, OutcomeUnknown, OutOfSpace, TimedOut


def is_only(error: BaseException, *kinds: type[BaseException]) -> bool:
    """Return whether all `causes` of an error are of these kinds."""
    return all(isinstance(each, kinds) for each in causes(error))


def causes(error: BaseException) -> list[BaseException]:
    """Return the errors that a TaskGroup or `gatherResults` has wrapped, or else the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [cause for each in error.exceptions for cause in causes(each)]
    failure = getattr(error, "subFailure", None)  # of Twisted's FirstError; the other clients must not import that
    return [error] if failure is None else causes(failure.value)
