"""Keeps the clients' imports apart from forks.

A child that is forked during another thread's import hangs when it imports the same module. The clients therefore
import what their methods need along with their own modules. The exceptions hold IMPORT_LOCK, which a fork waits for:
constructors import the TLS modules, and a coroutine callback of the blocking client imports asyncio.
"""

import encodings.idna  # `socket` and `ssl` would import these codecs on first use
import encodings.punycode  # noqa: F401
import logging  # noqa: F401  (a fork must take IMPORT_LOCK before the lock of `logging`, which imports may need)
import os
import threading
from contextlib import suppress

IMPORT_LOCK = threading.RLock()


def _release_in_child() -> None:
    with suppress(RuntimeError):  # uWSGI runs only the child's hooks
        IMPORT_LOCK.release()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(
        before=IMPORT_LOCK.acquire, after_in_parent=IMPORT_LOCK.release, after_in_child=_release_in_child
    )
