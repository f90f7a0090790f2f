"""The fast paths of the line client give the same results as the general ones."""

import socket
from random import Random
from types import SimpleNamespace
from unittest import mock

from madkv.client import line
from madkv.client.io.connection import Connection
from madkv.wire import codec
from madkv.wire.boxes import ANSWER, field


def interface() -> line.LineInterface:
    client = mock.Mock(get=lambda key: None if len(key) % 2 else key[::-1])
    with mock.patch.object(line, "new_poll", lambda: mock.Mock(poll=list)):
        return line.LineInterface(client, exit_on_error=False)


def lines_of(reads: list[bytes]) -> list[bytes | None]:
    reader, rest = interface(), iter(reads)
    with mock.patch.object(line, "os", SimpleNamespace(read=lambda fd, size: next(rest, b""))):
        return list(reader._lines())


def test_lines_do_not_depend_on_how_the_input_is_divided() -> None:
    rng = Random(0)
    for _ in range(30):
        reads = rng.choices((b"GET a\n", b"GET b\r\n", b"\n", b"GE", b"\r", b"a\nb"), k=8)
        assert lines_of(reads) == lines_of([bytes([byte]) for byte in b"".join(reads)])


def test_a_get_is_answered_like_one_with_extra_spaces() -> None:
    rng, answer = Random(0), interface()._answer
    for _ in range(100):
        key = bytes(rng.choices(b"ab%#\t\xff", k=rng.randint(1, 6)))
        assert answer(b"GET " + key) == answer(b"GET  " + key)


def test_cached_formats_match_the_codec_as_tags_grow() -> None:
    rng = Random(0)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        connection = Connection(mock.Mock(files={}), ours, 1.0)
        for tag in range(1, 120):
            command, name = rng.choice(((codec.GET, b"value"), (b"%d" * 18 + b"!", b"%b")))
            fields, value = field(b"key", rng.randbytes(9)), rng.randbytes(rng.randrange(600))
            answered = tag + (tag % 7 == 0)
            theirs.sendall(field(ANSWER, b"%d" % answered) + field(name, value) + b"\0\0")
            assert connection.call_fast(command, fields, name) == (value if answered == tag else None)
            assert theirs.recv(1000) == codec.request(tag, command, fields)
