"""Fixtures for the tests of both backends."""

import socket
import time
from collections.abc import Iterator

import pytest


class WallClock:
    """A `time.time` that stands still. The store's TTLs do not follow it, just as if the store had no leader."""

    def __init__(self) -> None:
        self.now = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> WallClock:
    monkeypatch.setattr(time, "time", clock := WallClock())
    return clock


@pytest.fixture
def silent_address() -> Iterator[str]:
    """An address that accepts connections, and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
