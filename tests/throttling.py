"""A check that `madkv_throttled_total` names the mechanism that a test exercises."""

from collections.abc import Iterator
from contextlib import contextmanager

from madkv.throttles import Reason, throttled


@contextmanager
def counts(reason: Reason) -> Iterator[None]:
    """Decorate a test that must make a node hold calls back for this reason."""
    before = throttled[reason]
    yield
    assert throttled[reason] > before, f"nothing was counted as {reason}"
