"""Read transactions that give back their LMDB reader slot when they are closed.

Each read transaction occupies one of the environment's READERS_MAX slots. In py-lmdb's C extension, `abort`, `commit`
and `with` only reset a read transaction: it keeps its slot until the Python object is freed, and no method releases it
sooner. So a transaction that outlives a call is never handed out. A Reader has the only references to it, and drops
them in `close`; it then does not matter who still refers to the Reader, or when the collector runs. Cursors drop their
reference when the transaction is aborted.
"""

from collections.abc import Callable
from typing import Any, NoReturn

import lmdb

from madkv.errors import Busy


class Reader:
    """A read transaction, with the methods `get`, `cursor` and `stat` of py-lmdb's."""

    __slots__ = ("_transaction", "cursor", "get", "stat")

    def __init__(self, environment: Any) -> None:
        """Begin the transaction. Raises Busy if all reader slots are taken."""
        try:
            self._transaction = transaction = environment.begin()
        except lmdb.ReadersFullError:
            raise Busy("all of this node's LMDB reader slots are in use") from None
        self.get: Callable[..., Any] = transaction.get
        self.cursor: Callable[..., Any] = transaction.cursor
        self.stat: Callable[..., Any] = transaction.stat

    def close(self) -> None:
        """End the transaction, and release its slot. Idempotent."""
        if self._transaction is not None:
            self._transaction.abort()
            self._transaction = None
            self.get = self.cursor = self.stat = _closed


def _closed(*arguments: object, **options: object) -> NoReturn:
    raise AssertionError("a read transaction was used after it was closed")
