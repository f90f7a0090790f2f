"""Fuzz targets for what Redis clients send to the gateway: the RESP stream, and the arguments of commands."""

from madkv.gateway import connection  # noqa: F401  (importing it registers all commands)
from madkv.gateway.bus import Bus
from madkv.gateway.commands.info import Statistics
from madkv.gateway.commands.table import COMMANDS, Kind, look_up, run_call
from madkv.gateway.replay import Clock, Random, Recording
from madkv.gateway.resp import Error, MalformedRequest, Parser, Refusal, Words, encode
from madkv.gateway.values import MARKER, decode_container, encode_value
from madkv.gateway.view import Item, Need, Session, View
from tools.fuzzing.draw import Draw, refused

REQUEST_BYTES_MAX = 400
"""Small, so that inputs reach the code that discards large requests."""
NAMES = sorted(name for name, each in COMMANDS.items() if each.kind in (Kind.READ, Kind.INSPECT, Kind.WRITE))
WORDS = (
    b"a b 0 1 -1 2.5 (1 inf -inf 9223372036854775807 nx xx gt ch incr ex pxat get rev byscore limit withscores".split()
)
HEADS = b"", *(MARKER + name + b"\n" for name in (b"string", b"hash", b"set", b"zset", b"list", b"other"))
NOW_US = 10**15


class _FixedRecording(Recording):
    """Gives the same time and random numbers in every process, so that an input can be replayed."""

    def time_us(self, number: int) -> int:
        return NOW_US + number

    def random(self, command_number: int) -> Random:
        return Random.from_seed(command_number)


def _parse(chunks: list[bytes], is_authenticated: bool) -> list[Words | str]:
    parser = Parser(REQUEST_BYTES_MAX)
    found: list[Words | str] = []
    try:
        for chunk in chunks:
            parser.feed(chunk)
            while (request := parser.next_request(is_authenticated)) is not None:
                found.append(str(request) if isinstance(request, Error) else request)
    except MalformedRequest as error:
        reply = encode(Error(f"ERR {error}"), 2)
        assert reply.count(b"\n") == reply.count(b"\r") == 1, "the client's bytes must not end the line"
        found.append(str(error))
    return found


def resp_requests(data: bytes) -> None:
    """The RESP parser. Parsing in one pass and in chunks must agree, and each request must survive encoding."""
    draw = Draw(data)
    size, is_authenticated, stream = draw.byte() % 32 + 1, draw.byte() % 4 > 0, draw.rest()
    requests = _parse([stream], is_authenticated)
    assert requests == _parse([stream[at : at + size] for at in range(0, len(stream), size)], is_authenticated)
    for words in requests:
        if isinstance(words, list):
            assert words and _parse([encode(words, 2)], True) == [words]
            refused(Error, lambda: look_up(words))  # noqa: B023 called at once


def redis_commands(data: bytes) -> None:
    """Commands with any arguments, on a key with any stored value. One that fails must have changed nothing."""
    draw = Draw(data)
    fetched: dict[Need, object] = {(Item.VALUE, b"web/a"): draw.choice(HEADS) + draw.text()}
    bus = Bus(None, None, b"web/")  # type: ignore[arg-type]  # nothing subscribes, so it needs no executor
    session = Session(1, (b"web/",), b"web/", statistics=Statistics(), bus=bus)
    view = View(session, None, fetched, _FixedRecording(Clock()))
    view.now_ms = NOW_US // 1000
    while draw.more:
        words = [
            draw.choice(NAMES),
            *(draw.choice(WORDS) if draw.byte() % 4 else draw.text() for _ in range(draw.byte() % 8)),
        ]
        before = _contents(view)
        try:
            reply = run_call(view, look_up(words))
        except Error:
            continue
        except Refusal:
            return
        encode(reply, 2), encode(reply, 3)
        assert not isinstance(reply, Error) or _contents(view) == before
        assert all(key.startswith(b"web/") for key in (*view.written, *(key for _, key in view.missing)))
        for value, _ in view.written.values():
            if value is not None and not isinstance(value, bytes):
                assert decode_container(encode_value(value), type(value)) == value


def _contents(view: View) -> object:
    return {key: (value and encode_value(value), deadline) for key, (value, deadline) in view.written.items()}
