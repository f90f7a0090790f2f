"""A wait returns what it has found, or says what it was waiting for."""

import pytest
from twisted.internet.task import Clock

from tests.client.coroutines import finished
from tests.waiting import wait_in_reactor, wait_until


def test_a_wait_returns_the_first_true_result() -> None:
    texts = iter(["0", "no number", "7", "8"])
    assert wait_until(lambda: int(next(texts)), poll_seconds=0, ignoring=(ValueError,)) == 7


def test_a_timeout_shows_the_condition_the_description_and_the_ignored_error() -> None:
    with pytest.raises(AssertionError, match=r'int\("no number"\).*\n42') as caught:
        wait_until(lambda: int("no number"), lambda: 6 * 7, seconds=0, ignoring=(ValueError,))
    assert isinstance(caught.value.__context__, ValueError)


def test_a_wait_in_the_reactor_times_out() -> None:
    with pytest.raises(AssertionError, match="lambda: False"):
        finished(wait_in_reactor(Clock(), lambda: False, seconds=0))
