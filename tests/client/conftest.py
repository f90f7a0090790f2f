"""Fixtures for the tests that share a blocking client."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from madkv.client.blocking import BlockingClient, background
from madkv.client.core import inflight
from tests.processes import ServerProcess


@pytest.fixture
def other(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockingClient]:
    """A second client, for observing the store. Also extends the lock release timeouts for loaded machines."""
    monkeypatch.setattr(inflight, "CLOSE_SECONDS_MAX", 30)
    monkeypatch.setattr(background, "RELEASE_SECONDS_MAX", 30)
    with BlockingClient(server.address) as client:
        yield client
        client.delete_range(prefix=b"shared.")


@pytest.fixture
def store(server: ServerProcess, other: BlockingClient) -> Iterator[BlockingClient]:
    client = BlockingClient(server.address)
    yield client
    client.close()


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    executor = ThreadPoolExecutor(8)
    yield executor
    executor.shutdown(wait=False)
