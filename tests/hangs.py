"""Stops a test that exceeds its timeout, together with the processes that the tests have started.

pytest-timeout's signal raises an exception, but the reactor swallows that if the test is waiting for a Deferred. Its
timer thread does stop the test, but by exiting without teardown, which leaves servers running. This module replaces
that timer with one that kills them first.
"""

import faulthandler
import os
import threading
from contextlib import suppress

import psutil
import pytest
from pytest_timeout import Settings, is_debugging

STARTED_BY = "STARTED_BY_PYTEST"
"""An environment variable with the pid of this process. It identifies daemons, which have lost their parent."""
_STDERR, _TIMER = pytest.StashKey[int](), pytest.StashKey[threading.Timer]()


def pytest_configure(config: pytest.Config) -> None:
    os.environ[STARTED_BY] = str(os.getpid())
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
        for process in _suspend_started_processes():
            with suppress(psutil.Error):
                process.kill()
    finally:
        os._exit(1)


def _suspend_started_processes() -> set[psutil.Process]:
    """Suspend and return all processes that this one has started, so that none of them can start another."""
    found: set[psutil.Process] = set()
    while new := {*psutil.Process().children(recursive=True), *filter(_is_marked, psutil.process_iter())} - found:
        for process in new:
            with suppress(psutil.Error):
                process.suspend()
        found |= new
    return found


def _is_marked(process: psutil.Process) -> bool:
    try:
        return process.environ().get(STARTED_BY) == str(os.getpid())
    except (psutil.Error, OSError):
        return False
