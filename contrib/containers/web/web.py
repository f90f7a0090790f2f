"""An example application that counts its visitors, on port 8000.

It is an ordinary Redis client, and finds the gateway in REDIS_URL.
"""

import os
import signal
import socket
import sys
import time
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

# The gateway applies each command once, even during a failover. A command that this client repeated could count twice.
store = redis.Redis.from_url(os.environ["REDIS_URL"], socket_timeout=10, retry=Retry(NoBackoff(), 0))


class Visit(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            status, text = (200, f"visitor {store.incr('visits')}") if self.path == "/" else (404, "not found")
        except redis.RedisError as error:
            status, text = 503, str(error)
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


class Server(ThreadingHTTPServer):
    # A pod may have only IPv6. On Linux, an IPv6 socket also accepts IPv4.
    address_family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET


# Process 1 of a container ignores a signal that it does not handle.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
# Unlike an increment, this write is safe to repeat.
while True:
    try:
        store.set("started", datetime.now(UTC).isoformat())
        break
    except redis.RedisError as error:
        print(f"waiting for the store: {error}", flush=True)
        time.sleep(1)
print("serving on port 8000", flush=True)
Server(("", 8000), Visit).serve_forever()
