"""Line client for etcd that retries on the next member. It is impatient, so that pauses are those of the servers."""

import sys
import time
from itertools import cycle
from typing import Any

from tools.bench.peers.etcd_messages import EtcdStore
from tools.bench.peers.etcd_thin import Caller
from tools.bench.peers.http2 import RpcError
from tools.bench.peers.serving import serve

ATTEMPT_SECONDS = 0.1
"""A follower that has forwarded a write to a dead leader would wait for 7 s."""
RETRY_SECONDS = 0.01


def connect(addresses: str) -> EtcdStore:
    """Return a client for these comma-separated members. A retried write may take effect twice."""
    members = cycle(addresses.split(","))
    caller: Caller | None = None

    def call(path: str, request: Any, response: Any) -> Any:
        nonlocal caller
        while True:
            try:
                caller = caller or Caller(next(members), ATTEMPT_SECONDS)
                return caller.call(path, request, response)
            except RpcError, OSError:
                if caller is not None:
                    caller.close()
                caller = None
                time.sleep(RETRY_SECONDS)

    return EtcdStore(call)


if __name__ == "__main__":
    sys.exit(serve("tools.bench.peers.etcd_failover", connect, ()))
