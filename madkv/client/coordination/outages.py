"""Tells whether a program's function has failed because of an outage, or by a fault of its own. No I/O."""

from madkv.errors import LeaseLost, OutcomeUnknown, TimedOut

OUTAGES = LeaseLost, OutcomeUnknown, TimedOut


def causes(error: BaseException) -> list[BaseException]:
    """Return the errors that a TaskGroup or `gatherResults` has wrapped, or else the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [cause for each in error.exceptions for cause in causes(each)]
    failure = getattr(error, "subFailure", None)  # of Twisted's FirstError; the other clients must not import that
    return [error] if failure is None else causes(failure.value)
