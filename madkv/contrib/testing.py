"""Keeps tests that `unittest` runs away from the real store, as the pytest fixtures do."""

import os
import unittest
from contextlib import ExitStack

from madkv import BlockingClient
from madkv.client.isolation import as_default, running_server

_addresses: dict[int, str] = {}
"""The server of each process. Parallel workers must not empty each other's stores."""
_until_exit = ExitStack()
"""Never closed, because the application's exit handlers may still use its clients. A server exits with its parent."""


def isolate() -> str:
    """Start an in-memory server, unless this process has one, and return its `HOST:PORT`.

    Until the process exits, all clients and backends without an address of their own use that server, also those that
    exist already. MADKV_ADDRESS names it, and the variables for certificates are unset. Raises Rejected on Windows.
    """
    if os.getpid() not in _addresses:
        address = _addresses[os.getpid()] = _until_exit.enter_context(running_server())
        _until_exit.enter_context(as_default(address))
    return _addresses[os.getpid()]


class StoreTestCase(unittest.TestCase):
    """A test case whose `store` is a BlockingClient of an empty store. It calls `isolate` before its first test.

    To combine it with another base class, such as Django's `TestCase`, name this one first. If you override `setUp` or
    `setUpClass`, call the inherited method first.
    """

    store: BlockingClient

    @classmethod
    def setUpClass(cls) -> None:
        isolate()
        super().setUpClass()

    def setUp(self) -> None:
        self.store = self.enterContext(BlockingClient(isolate()))
        self.store.delete_range(start=b"")
        super().setUp()
