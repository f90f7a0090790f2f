"""Increments one counter until stdin closes, and prints a line for each acknowledged increment.

The argument is the URL of the example application, or a key of the store in MADKV_ADDRESS. This file also runs inside
MadKV's image, so it imports nothing from `tools`.
"""

import os
import sys
import time
from collections.abc import Callable
from http.client import HTTPException
from threading import Thread
from urllib.request import ProxyHandler, build_opener

from madkv import BlockingClient, MadKVError

PAUSE_SECONDS = 0.005
RETRY_SECONDS = 0.05


def count(increment: Callable[[], int]) -> None:
    """Print each new value, the number of attempts that failed before it, and the seconds that all of them took."""
    reader = Thread(target=sys.stdin.read, daemon=True)
    reader.start()
    began, failures = time.monotonic(), 0
    while reader.is_alive() or failures:
        try:
            value = increment()
        except (OSError, HTTPException, MadKVError) as error:
            print(error, file=sys.stderr, flush=True)
            failures += 1
            time.sleep(RETRY_SECONDS)
        else:
            print(value, failures, time.monotonic() - began, flush=True)
            time.sleep(PAUSE_SECONDS)
            began, failures = time.monotonic(), 0


def visit(url: str) -> int:
    """Request the example application's page, and return the visitor's number."""
    with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
        return int(response.read().removeprefix(b"visitor "))


if __name__ == "__main__":
    target = sys.argv[1]
    if target.startswith("http://"):
        count(lambda: visit(target))
    else:
        with BlockingClient(os.environ["MADKV_ADDRESS"]) as store:
            count(lambda: store.add(target))
