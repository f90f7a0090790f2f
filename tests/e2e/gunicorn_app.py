"""A WSGI application that creates and uses its client at import time, before `gunicorn --preload` forks."""

import os
from collections.abc import Callable
from typing import Any

from madkv import BlockingClient

store = BlockingClient(os.environ["STORE"])
store.get(b"ready")


def application(environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    """Increment the counter named by the request path. If there is a query string, hold a lock while doing so."""
    key = environ["PATH_INFO"].encode()
    if environ["QUERY_STRING"]:
        with store.lock(b"lock/" + environ["QUERY_STRING"].encode()):
            count = store.add(key)
    else:
        count = store.add(key)
    start_response("200 OK", [])
    return [b"%d" % count]
