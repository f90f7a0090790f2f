"""A WSGI application that creates and uses its client at import, before gunicorn's `--preload` forks."""

import os
from collections.abc import Callable
from typing import Any

from madkv import BlockingClient

store = BlockingClient(os.environ["STORE"])
store.get(b"ready")


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """Count the request in the key that its path names. With a query string, do so under a lock."""
    key = environ["PATH_INFO"].encode()
    if environ["QUERY_STRING"]:
        with store.lock(b"lock/" + environ["QUERY_STRING"].encode()):
            count = store.add(key)
    else:
        count = store.add(key)
    start_response("200 OK", [])
    return [b"%d" % count]
