"""The contents of the archived stores. Every release with format level 4 runs this file, so it uses only 0.1.0's API.

    content.py ADDRESSES PREFIX     writes everything under the prefix, and prints a receipt as JSON
    content.py ADDRESSES            writes keys that expire a few seconds later

The program exits without releasing its locks, leases and sessions.
"""

import json
import os
import socket
import ssl
import sys
from contextlib import ExitStack

from twisted.protocols import amp

from madkv.client.blocking import BlockingClient

DAY_SECONDS = 86_400
SHORT_SECONDS = 3
SHORT_LIVED = b"short-lived/"
PAIRS = {b"%03d" % number: b"value %d" % number for number in range(200)}
PAIRS |= {b"empty": b"", bytes(range(256)): b"\0\r\n\xff", b"\xff" * 500: b"long", b"large": bytes(range(256)) * 4096}
DERIVED = {b"counter": b"-9000000000", b"once": b"7", b"debit": b"-1", b"credit": b"1", b"swapped": b"2"}
"""The results of counters, a transaction and `compare_and_swap`."""
TEMPORARY = {b"expiring": b"1", b"expiring-counter": b"3", b"leased": b"2"}
"""Keys with a long TTL or lease."""


def call(addresses: str, command: str, **fields: bytes) -> amp.AmpBox:
    """Send one AMP command to each address until the leader answers it."""
    for address in addresses.split(","):
        host, port = address.split(":")
        with ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((host, int(port))))
            if directory := os.environ.get("MADKV_CERTIFICATES"):
                context = ssl.create_default_context(cafile=f"{directory}/ca.pem")
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # A replaced CA has signed its successor.
                context.load_cert_chain(f"{directory}/client.pem", f"{directory}/client.key")
                connection = stack.enter_context(context.wrap_socket(connection, server_hostname=host))
            connection.sendall(amp.AmpBox(_ask=b"1", _command=command.encode(), **fields).serialize())
            received = b""
            while not (boxes := amp.parseString(received)):
                chunk = connection.recv(4096)
                assert chunk, f"{address} closed the connection"
                received += chunk
        if b"_answer" in boxes[0]:
            return boxes[0]
    raise AssertionError(f"no machine answered {command}; the last error: {boxes[0]}")


def add_once(addresses: str, prefix: bytes, session: str) -> bytes:
    """Add 7 to a key as a session's first request. A retry must return the recorded outcome without adding again."""
    fields = {"key": prefix + b"once", "number": b"7", "session": session.encode(), "sequence": b"1", "floor": b"1"}
    return bytes(call(addresses, "Add", **fields)[b"value"])


def write(store: BlockingClient, addresses: str, prefix: bytes, held: ExitStack) -> dict[str, object]:
    """Write every kind of data, and return the values that the store assigned."""
    for key, value in PAIRS.items():
        store.put(prefix + key, value)
    for key in (b"deleted", b"range/1", b"range/2", b"swapped"):
        store.put(prefix + key, b"1")
    store.delete(prefix + b"deleted")
    store.delete_range(prefix=prefix + b"range/")
    assert store.compare_and_swap(prefix + b"swapped", b"1", b"2")
    for number in (1, -9_000_000_001):
        store.add(prefix + b"counter", number)
    store.transact(lambda txn: [txn.put(prefix + key, DERIVED[key]) for key in (b"debit", b"credit")])
    session = call(addresses, "OpenSession", client_id=os.urandom(16))[b"session"].decode()
    assert add_once(addresses, prefix, session) == b"7"

    store.put(prefix + b"expiring", b"1", seconds=31 * DAY_SECONDS)
    store.add(prefix + b"expiring-counter", 3, seconds=DAY_SECONDS)
    held.enter_context(store.lease(DAY_SECONDS)).put(prefix + b"leased", b"1")
    store.transact(lambda txn: txn.put(prefix + b"leased", b"2", keep_lease=True))
    lock = held.enter_context(store.lock(prefix + b"held/lock", DAY_SECONDS, b"holder"))
    held.enter_context(store.semaphore(prefix + b"held/semaphore", 1, DAY_SECONDS))
    entries = {key.hex(): value.hex() for key, value in store.pairs(prefix=prefix + b"held/")}
    return {"session": session, "token": lock.token, "held": entries}


def write_short_lived(store: BlockingClient, held: ExitStack) -> None:
    store.put(SHORT_LIVED + b"expiring", b"1", seconds=SHORT_SECONDS)
    held.enter_context(store.lock(SHORT_LIVED + b"lock", SHORT_SECONDS)).put(SHORT_LIVED + b"leased", b"1")


if __name__ == "__main__":
    with BlockingClient(sys.argv[1]) as client, ExitStack() as leases:
        if sys.argv[2:]:
            print(json.dumps(write(client, sys.argv[1], sys.argv[2].encode(), leases)), flush=True)
        else:
            write_short_lived(client, leases)
        os._exit(0)
