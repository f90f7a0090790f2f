"""A fixed-window rate limiter per user, shared by all machines.

`python examples/rate_limiter.py ada` makes twenty requests as Ada, ten of which are allowed.
"""

import sys
import time

from madkv import BlockingClient


def is_allowed(store, user, requests=10, seconds=3600):
    """Count a request. Each window's counter has a TTL, and expires some time after the window."""
    period = int(time.time()) // seconds
    return store.add(b"requests/%b/%d" % (user.encode(), period), seconds=2 * seconds) <= requests


with BlockingClient("127.0.0.1:3777") as store:
    for _ in range(20):
        print("allowed" if is_allowed(store, sys.argv[1]) else "refused")
