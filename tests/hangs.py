"""Stops a test that exceeds its timeout, together with the processes that the tests have started.

pytest-timeout's signal raises an exception, but the reactor swallows that if the test is waiting for a Deferred. Its
timer thread does stop the test, but by exiting without teardown, which leaves servers running. This module replaces
that timer with one that kills them first.
"""

import faulthandler
import os
import threading

import pytest
from pytest_timeout import Settings, is_debugging

from tests.leftovers import kill_started_by

_STDERR, _TIMER = pytest.StashKey[int](), pytest.StashKey[threading.Timer]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STDERR] = os.dup(2)  # While a test runs, pytest captures the original.


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> bool:
    item.stash[_TIMER] = timer = threading.Timer(settings.timeout, _stop, (item, settings.timeout))
    timer.start()
    return True


def pytest_timeout_cancel_timer(item: pytest.Item) -> bool:
    if timer := item.stash.get(_TIMER, None):
        timer.cancel()
        timer.join()
    return True


def _stop(item: pytest.Item, seconds: float) -> None:
    if is_debugging():
        return
    try:
        stderr = item.config.stash[_STDERR]
        os.write(stderr, f"\nFAILED {item.nodeid} - still running after {seconds:g} s\n".encode())
        faulthandler.dump_traceback(stderr)
        kill_started_by(os.getpid())
    finally:
        os._exit(1)
