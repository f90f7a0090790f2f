"""Minimal gRPC over HTTP/2, for measuring etcd's servers without the cost of grpcio.

`Connection` does no I/O: `call` returns bytes to send, and `receive` consumes bytes and returns the completed calls.
The peer's dynamic header table is disabled (RFC 7541, SETTINGS_HEADER_TABLE_SIZE = 0), so header blocks are
context-free and can be cached by their bytes. Our flow-control windows are set to the maximum. The peer's are
respected: data that does not fit is queued until the window opens.
"""

import struct
from collections import deque

import hpack

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS, PADDED, PRIORITY, ACK = 1, 4, 8, 32, 1
HEADER_TABLE_SIZE, ENABLE_PUSH, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE = 1, 2, 4, 5
WINDOW_MAX = (1 << 31) - 1
WINDOW_DEFAULT = 65_535
FRAME_BYTES_DEFAULT = 16_384
FRAME_HEAD_BYTES = 9
PREFIX_BYTES = 5
"""Size of the gRPC message prefix: a compression flag and the length."""


class RpcError(Exception):
    """A call or the connection failed; the message gives the peer's reason."""


def frame(kind: int, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    """Encode a frame."""
    return struct.pack("!IBI", len(payload) << 8 | kind, flags, stream) + payload


class Connection:
    """Client-side state of one connection. Send `greeting` first."""

    def __init__(self, authority: str) -> None:
        self._authority = authority
        self._heads: dict[str, bytes] = {}
        self._decoder = hpack.Decoder()
        self._decoder.header_table_size = 0
        self._statuses: dict[bytes, str] = {}
        self._next_stream = 1
        self._window = WINDOW_DEFAULT
        self._initial_stream_window = WINDOW_DEFAULT
        self._stream_windows: dict[int, int] = {}
        """Remaining send window of each stream whose request is not yet fully sent."""
        self._frame_bytes = FRAME_BYTES_DEFAULT
        self._unsent: deque[tuple[int, memoryview]] = deque()
        self._messages: dict[int, list[bytes]] = {}
        self._streaming: set[int] = set()
        """The streaming calls, which stay open after a request."""
        self._received = b""
        self._consumed = 0

    def greeting(self) -> bytes:
        """Return the connection preface and initial settings."""
        settings = ((HEADER_TABLE_SIZE, 0), (ENABLE_PUSH, 0), (INITIAL_WINDOW_SIZE, WINDOW_MAX))
        payload = b"".join(struct.pack("!HI", *each) for each in settings)
        return (
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + frame(SETTINGS, 0, 0, payload)
            + frame(WINDOW_UPDATE, 0, 0, struct.pack("!I", WINDOW_MAX - WINDOW_DEFAULT))
        )

    def call(self, path: str, message: bytes) -> tuple[int, bytes]:
        """Start a call. Return its stream id and the bytes to send now."""
        stream = self._next_stream
        self._next_stream += 2
        self._messages[stream] = []
        head = self._heads.get(path)
        if head is None:
            head = self._heads[path] = self._head(path)
        body = b"\0" + struct.pack("!I", len(message)) + message
        opening = struct.pack("!IBI", len(head) << 8 | HEADERS, END_HEADERS, stream) + head
        if not self._unsent and len(body) <= min(self._window, self._initial_stream_window, self._frame_bytes):
            self._window -= len(body)
            return stream, opening + struct.pack("!IBI", len(body) << 8 | DATA, END_STREAM, stream) + body
        self._stream_windows[stream] = self._initial_stream_window
        self._unsent.append((stream, memoryview(body)))
        return stream, opening + self._send_what_fits()

    def open_stream(self, path: str) -> tuple[int, bytes]:
        """Start a call that streams in both directions. Return its stream id and the bytes to send now."""
        stream = self._next_stream
        self._next_stream += 2
        self._messages[stream] = []
        self._streaming.add(stream)
        self._stream_windows[stream] = self._initial_stream_window
        return stream, frame(HEADERS, END_HEADERS, stream, self._head(path))

    def send(self, stream: int, message: bytes) -> bytes:
        """Add a request to a streaming call. Return the bytes to send now."""
        self._unsent.append((stream, memoryview(struct.pack("!BI", 0, len(message)) + message)))
        return self._send_what_fits()

    def take_responses(self, stream: int) -> list[bytes]:
        """Remove and return the complete responses that a streaming call has received."""
        data = b"".join(self._messages[stream])
        responses = []
        at = 0
        while (end := at + PREFIX_BYTES + int.from_bytes(data[at + 1 : at + PREFIX_BYTES])) <= len(data):
            responses.append(data[at + PREFIX_BYTES : end])
            at = end
        self._messages[stream] = [data[at:]]
        return responses

    def receive(self, data: bytes) -> tuple[list[tuple[int, bytes]], bytes]:
        """Consume received bytes. Return the completed calls with their responses, and bytes to send. Raises
        RpcError.
        """
        data = self._received + data
        at, end = 0, len(data)
        done: list[tuple[int, bytes]] = []
        replies: list[bytes] = []
        while end - at >= FRAME_HEAD_BYTES:
            size_and_kind, flags, stream = struct.unpack_from("!IBI", data, at)
            size, kind = size_and_kind >> 8, size_and_kind & 0xFF
            if end - at < FRAME_HEAD_BYTES + size:
                break
            payload = data[at + FRAME_HEAD_BYTES : at + FRAME_HEAD_BYTES + size]
            at += FRAME_HEAD_BYTES + size
            if kind == DATA:
                self._consumed += size
                self._messages[stream].append(payload[1 : size - payload[0]] if flags & PADDED else payload)
            elif kind == HEADERS:
                if flags & END_STREAM:
                    done.append((stream, self._complete(stream, flags, payload)))
            else:
                replies.append(self._control(kind, flags, stream, payload))
        self._received = data[at:]
        if self._consumed > WINDOW_MAX // 2:
            replies.append(frame(WINDOW_UPDATE, 0, 0, struct.pack("!I", self._consumed)))
            self._consumed = 0
        if self._unsent:
            replies.append(self._send_what_fits())
        return done, b"".join(replies)

    def _head(self, path: str) -> bytes:
        fields = {
            ":method": "POST",
            ":scheme": "http",
            ":path": path,
            ":authority": self._authority,
            "content-type": "application/grpc",
            "te": "trailers",
        }
        encoded = b""
        for name, value in fields.items():  # short literals without indexing (RFC 7541, 6.2.2)
            assert len(name) < 127 and len(value) < 127
            encoded += b"\0%c%b%c%b" % (len(name), name.encode(), len(value), value.encode())
        return encoded

    def _complete(self, stream: int, flags: int, block: bytes) -> bytes:
        """Return the response of a call whose trailers have arrived."""
        if not flags & END_HEADERS or flags & (PADDED | PRIORITY):
            raise RpcError("unsupported HEADERS frame flags")
        status = self._statuses.get(block)
        if status is None:
            fields = {_text(name): _text(value) for name, value in self._decoder.decode(block)}
            status = fields.get("grpc-status", "none")
            if status != "0":
                raise RpcError(f"status {status}: {fields.get('grpc-message', 'no message')}")
            self._statuses[block] = status
        message = b"".join(self._messages.pop(stream))
        self._stream_windows.pop(stream, None)
        if message[:1] != b"\0" or len(message) != PREFIX_BYTES + int.from_bytes(message[1:PREFIX_BYTES]):
            raise RpcError("the response is not a single uncompressed message")
        return message[PREFIX_BYTES:]

    def _control(self, kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        """Handle a control frame and return the bytes to send in reply."""
        if kind == PING and not flags & ACK:
            return frame(PING, ACK, 0, payload)
        if kind == WINDOW_UPDATE:
            more = int.from_bytes(payload)
            if stream == 0:
                self._window += more
            elif stream in self._stream_windows:
                self._stream_windows[stream] += more
        elif kind == SETTINGS and not flags & ACK:
            for name, value in struct.iter_unpack("!HI", payload):
                if name == INITIAL_WINDOW_SIZE:
                    change = value - self._initial_stream_window
                    self._initial_stream_window = value
                    self._stream_windows = {each: window + change for each, window in self._stream_windows.items()}
                elif name == MAX_FRAME_SIZE:
                    self._frame_bytes = value
            return frame(SETTINGS, ACK, 0)
        elif kind in (GOAWAY, RST_STREAM):
            what = "connection" if kind == GOAWAY else "call"
            raise RpcError(f"the server terminated the {what}: {payload!r}")
        return b""

    def _send_what_fits(self) -> bytes:
        """Encode queued requests, in order, as far as the peer's windows allow."""
        sent: list[bytes] = []
        while self._unsent:
            stream, body = self._unsent[0]
            size = min(len(body), self._window, self._stream_windows[stream], self._frame_bytes)
            if size <= 0:
                break
            self._window -= size
            self._stream_windows[stream] -= size
            if size == len(body) and stream in self._streaming:
                self._unsent.popleft()
                sent.append(frame(DATA, 0, stream, body))
            elif size == len(body):
                self._unsent.popleft()
                del self._stream_windows[stream]
                sent.append(frame(DATA, END_STREAM, stream, body))
            else:
                self._unsent[0] = stream, body[size:]
                sent.append(frame(DATA, 0, stream, body[:size]))
        return b"".join(sent)


def _text(word: str | bytes) -> str:
    return word.decode(errors="backslashreplace") if isinstance(word, bytes) else word
