"""pytest fixtures for programs that use MadKV. Installing MadKV makes them available in every test."""

import subprocess
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:  # every pytest run loads this module, even in projects that do not use MadKV
    from madkv.client.blocking import BlockingClient

START_SECONDS_MAX = 30.0
SERVER = """
import os, sys, threading
from twisted.scripts.twistd import run
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
run()
"""
"""Runs `twistd` until stdin is closed, so that it exits with the test run even if that is killed."""


@pytest.fixture(scope="session")
def _madkv_server() -> Iterator[str]:
    from madkv.client.blocking import BlockingClient
    from madkv.ports import free_ports

    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [sys.executable, "-c", SERVER, "-n", "--pidfile=", "madkv-server", "--listen", address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        with BlockingClient(address, timeout=START_SECONDS_MAX, notice=lambda line: None) as store:
            store.get(b"started")
        yield address


@pytest.fixture
def madkv_store(_madkv_server: str) -> "Iterator[BlockingClient]":
    """A client of an empty MadKV store. All tests share one in-memory server."""
    from madkv.client.blocking import BlockingClient

    with BlockingClient(_madkv_server) as store:
        store.delete_range(prefix=b"")
        yield store


@pytest.fixture
def madkv_address(madkv_store: "BlockingClient", _madkv_server: str) -> str:
    """The HOST:PORT of the server behind `madkv_store`, for programs that create their own clients."""
    return _madkv_server
