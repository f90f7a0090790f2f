"""Provokes stale reads from a paused leader, over connections that were established beforehand.

Each connection sends one read just before the node is paused, and more after its group has elected a new leader. On
resuming, the node usually handles those reads before it learns of the new leader.
"""

import socket
import time
from collections import Counter
from collections.abc import Sequence
from typing import Self

from madkv.errors import MadKVError
from madkv.model.addresses import parse_address
from madkv.wire import codec
from madkv.wire.boxes import ANSWER, ERROR, Box, field, parse_boxes
from tools.linearizability.history import Operation

RESPONSE_SECONDS_MAX = 20.0
"""Time allowed for a resumed node to respond or close the connection."""
READ_BYTES = 1 << 16


class FrozenReads:
    """A connection that pipelines reads of the given keys, round-robin."""

    def __init__(self, address: str, keys: Sequence[bytes], client: int) -> None:
        """Connect to a running node. Each read gets its own client number in the history, starting at `client`."""
        self.refused: Counter[str] = Counter()
        """Rejected reads by error class; "nothing" counts those that got no response."""
        self._client = client
        self._keys = keys
        self._called_ns: list[int] = []
        self._connection = socket.create_connection(parse_address(address), RESPONSE_SECONDS_MAX)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    @property
    def sent(self) -> int:
        """The number of reads sent."""
        return len(self._called_ns)

    def send(self) -> None:
        """Send the next read."""
        number = self.sent
        self._called_ns.append(time.monotonic_ns())
        self._connection.sendall(codec.request(number, codec.GET, field(b"key", self._key(number))))

    def answers(self) -> list[Operation]:
        """Wait for all outstanding reads, and return the successful ones."""
        found: list[Operation] = []
        boxes: list[Box] = []
        data, waiting = b"", set(range(self.sent))
        while waiting:
            try:
                chunk = self._connection.recv(READ_BYTES)
            except OSError:
                chunk = b""
            returned_ns = time.monotonic_ns()
            if not chunk:
                self.refused["nothing"] += len(waiting)
                break
            data += chunk
            data = data[parse_boxes(data, boxes) :]
            for box in boxes:
                number = int(box.get(ANSWER) or box[ERROR])
                waiting.remove(number)
                try:
                    codec.raise_if_error(box, codec.GET)
                except MadKVError as error:
                    self.refused[type(error).__name__] += 1
                else:
                    key, value = self._key(number), codec.take_value(box)
                    client, called_ns = self._client + number, self._called_ns[number]
                    found.append(Operation(client, "GET", key, None, called_ns, returned_ns, value))
            boxes.clear()
        return found

    def _key(self, number: int) -> bytes:
        return self._keys[number % len(self._keys)]
