"""A program that writes and reads its keys until its standard input closes, and then prints its figures as JSON.

python -m tools.faults.bystander ADDRESS CA CERTIFICATE KEY_FILE KEY...
"""

import json
import sys
import threading
import time

from madkv.client.blocking import BlockingClient
from madkv.errors import MadKVError
from madkv.tls import TLSFiles

CALL_SECONDS_MAX = 60.0
PAUSE_SECONDS = 0.01
"""Leaves CPU time for the store, whose three machines share this host."""


def connect(address: str, tls: TLSFiles) -> BlockingClient:
    """Return a client that waits silently for servers."""
    return BlockingClient(managers=address, tls=tls, timeout=CALL_SECONDS_MAX, notice=lambda line: None)


def main(address: str, ca: str, certificate: str, key_file: str, *keys: str) -> None:
    """Run a thread for each key."""
    stop = threading.Event()
    seconds: list[float] = []
    failures: list[str] = []

    def work(key: bytes) -> None:
        with connect(address, TLSFiles(ca, certificate, key_file)) as kv:
            last, count = None, 0
            while not stop.wait(PAUSE_SECONDS):
                began, value = time.monotonic(), b"%d" % count
                try:
                    if (found := kv.swap(key, value) if count % 2 else kv.get(key)) != last:
                        failures.append(f"{key!r} was {found!r}, not {last!r}")
                except MadKVError as error:
                    failures.append(f"{type(error).__name__}: {error}")
                last, count = value if count % 2 else last, count + 1
                seconds.append(time.monotonic() - began)

    threading.excepthook = lambda event: failures.append(repr(event.exc_value))
    threads = [threading.Thread(target=work, args=(key.encode(),)) for key in keys]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    stop.set()
    for thread in threads:
        thread.join()
    print(json.dumps({"calls": len(seconds), "slowest": max(seconds, default=0), "failures": failures}))


if __name__ == "__main__":
    main(*sys.argv[1:])
