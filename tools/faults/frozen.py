"""Reads sent to a stopped node, on connections that were open before.

On each connection, one read is sent right before the node stops, and others later, when its group has another leader.
When the node goes on, it mostly handles the later reads before it learns of the new leader.
"""

import socket
import time
from collections import Counter
from collections.abc import Sequence
from typing import Self

from madkv.addresses import parse_address
from madkv.errors import MadKVError
from madkv.wire import codec
from madkv.wire.boxes import ANSWER, ERROR, Box, field, parse_boxes
from tools.linearizability.history import Operation

ANSWER_SECONDS_MAX = 20.0
"""How long a node may take to answer, refuse or close the connection when it goes on."""
READ_BYTES = 1 << 16


class FrozenReads:
    """A connection to a node on which these keys are read again and again."""

    def __init__(self, address: str, keys: Sequence[bytes], client: int) -> None:
        """Connect to a running node. In the history, each read has a client number of its own, from `client` on."""
        self.refused: Counter[str] = Counter()
        """The number of reads refused with each error, or by the end of their connection."""
        self._client = client
        self._keys = keys
        self._called_ns: list[int] = []
        self._connection = socket.create_connection(parse_address(address), ANSWER_SECONDS_MAX)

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
        """Wait until no read is outstanding; return those that were not refused."""
        found: list[Operation] = []
        boxes: list[Box] = []
        data, waiting = b"", set(range(self.sent))
        while waiting:
            try:
                piece = self._connection.recv(READ_BYTES)
            except OSError:
                piece = b""
            returned_ns = time.monotonic_ns()
            if not piece:
                self.refused["nothing"] += len(waiting)
                break
            data += piece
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
