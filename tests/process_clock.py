"""A clock for tests with real sockets, in which something must happen within a short timeout."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from twisted.internet import reactor

STEP_SECONDS_MAX = 0.02


class ProcessClock:
    """A clock that takes only a small step per reading, so that a stalled host uses up no timeout or lease."""

    def __init__(self) -> None:
        self._real, self._lock = time.monotonic, threading.RLock()
        self._now = self._last_read = self._real()
        self._stops_at = math.inf

    def monotonic(self) -> float:
        with self._lock:
            before, self._last_read = self._last_read, self._real()
            self._now = min(self._now + min(self._last_read - before, STEP_SECONDS_MAX), self._stops_at)
            return self._now

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Replace this process's clocks."""
        epoch = reactor.seconds() - self.monotonic()  # type: ignore[attr-defined]
        monkeypatch.setattr(time, "monotonic", self.monotonic)
        monkeypatch.setattr("madkv.client.io.system._CLOCK", None)  # leases then use `time.monotonic` too
        monkeypatch.setattr(reactor, "seconds", lambda: epoch + self.monotonic())

    @contextmanager
    def ticking(self) -> Iterator[None]:
        """Keep reading the clock. Otherwise it would take an idle wait for a stall."""
        stopping = threading.Event()

        def tick() -> None:
            while not stopping.wait(STEP_SECONDS_MAX):
                self.monotonic()

        thread = threading.Thread(target=tick, name="clock")
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()
