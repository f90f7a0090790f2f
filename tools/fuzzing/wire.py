"""Fuzz targets for wire decoders, without connections: boxes, arguments, responses, Raft messages and the map."""

from twisted.protocols import amp

from madkv.errors import InvalidArgument, MadKVError, ProtocolError
from madkv.manager.bootstrap import IntroduceRequest, IntroduceResponse
from madkv.manager.registrar import operation_of
from madkv.model.partitions import PartitionMap
from madkv.model.ranges import Ownership
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import SnapshotChunk
from madkv.wire import codec, commands, peer, structured
from madkv.wire.boxes import Box, Rest, blob, join_blob, parse_boxes, split_blob
from madkv.wire.changes import decode_changes, encode_changes
from madkv.wire.keys import encode_keys, take_keys
from madkv.wire.registration import Assignment, RegisterRequest
from madkv.wire.transactions import encode_number
from madkv.wire.ttls import take_time_left, take_ttls
from tools.fuzzing.draw import Draw, refused


def boxes(data: bytes) -> None:
    """AMP framing. Parsing in one pass, in chunks and with stock AMP must agree."""
    draw = Draw(data)
    chunk, bytes_max = draw.byte() + 1, 64 << draw.byte() % 8
    stream = draw.rest()
    whole: list[Box] = []
    consumed = refused(ProtocolError, lambda: parse_boxes(stream, whole, bytes_max))
    if consumed is not None:
        assert [dict(box) for box in amp.parseString(stream[:consumed])] == whole
    pieces: list[Box] = []
    rest, buffer, is_rejected = b"", Rest(), False
    for at in range(0, len(stream), chunk):
        rest += stream[at : at + chunk]
        joined = buffer.joined(stream[at : at + chunk], bytes_max)
        taken = refused(ProtocolError, lambda: parse_boxes(rest, pieces, bytes_max))  # noqa: B023 called at once
        if taken is None:
            is_rejected = True
            break
        assert joined == (rest if taken else None), "the buffer must wait exactly until a box is complete"
        if taken:
            rest = rest[taken:]
            assert not buffer.keep(rest), "buffered bytes must be waiting for more input"
    if is_rejected:
        assert consumed is None, "rejected in chunks but accepted in one pass"
    else:
        assert consumed is not None and pieces == whole and len(stream) - len(rest) == consumed


NAMES = (
    *(b"key", b"value", b"value.1", b"value.2", b"session", b"sequence", b"floor", b"start", b"end", b"cursor"),
    *(b"client_id", b"version", b"node", b"boot", b"role", b"cluster", b"pairs", b"until", b"status", b"map"),
    *(b"partition", b"replica", b"disk", b"api_port", b"p2p_port", b"peers", b"rf", b"has_vote", b"epoch"),
    *(b"ownership", b"first", b"wanted", b"group", b"to", b"ports", b"message", b"age", b"settings", b"seen"),
    *(b"found", b"leader", b"_ask", b"_answer", b"_error", b"_command", b"_error_code", b"_error_description"),
)
VALUES = (
    *(b"", b"0", b"1", b"2", b"9223372036854775807", b"9223372036854775808", b"True", b"False", b"d" * 16),
    *(b"Hello", b"Put", b"Get", b"127.0.0.1:3707,127.0.0.1:3708", b"127.0.0.1:3707", b"BUSY", b"NOT_LEADER"),
    *(b"WRONG_PARTITION", b"UNKNOWN_SESSION", b"STALE_CALL", b"solo", b"m.0", b"s0.1", b"65535", b"1,2,3", b"3"),
    *(Settings(1, (("h", 1), ("h", 2))).encode(), Configuration(frozenset([Member(0, b"d" * 16)])).encode()),
    *(Ownership(1, ()).encode(), PartitionMap(1, "c", [b""], [0], [[("h", 1)]]).encode()),
)


def drawn_box(draw: Draw) -> Box:
    """Draw a box that mixes known and random field names with plausible and random values."""
    box: Box = {}
    for _ in range(draw.byte() % 16):
        name = draw.choice((*NAMES, b""))
        name = name or draw.take(8) or b"x"
        what = draw.byte()
        if what < 128:
            box[name] = VALUES[what % len(VALUES)]
        elif what < 240:
            box[name] = draw.text()[:65_535]
        else:
            pieces = dict(split_blob(name, b"b" * (65_535 + draw.byte() % 3)))
            box |= {each[:255]: piece for each, piece in pieces.items()}
    return box


_WRITES: tuple[type[amp.Command], ...] = (commands.Put, commands.Swap, commands.Delete)


def arguments(data: bytes) -> None:
    """Request arguments. The fast decoders must agree with the declared AMP commands."""
    box = drawn_box(Draw(data))
    for command in _WRITES:
        write = refused(InvalidArgument, lambda: _take_write(box, command is not commands.Delete))  # noqa: B023
        if write is not None:
            declared = command.parseArguments({**box}, None)
            carried = tuple(declared[name] or 0 for name in ("session", "sequence", "floor"))
            assert write == (declared["key"], declared.get("value"), carried)
    for name in (b"version", b"cursor", b"session", b"age", b"replica"):
        number = refused(InvalidArgument, lambda: codec.take_integer(box, name))  # noqa: B023
        assert number is None or (0 <= number <= codec.INTEGER_MAX and number == int(box[name]))
    ports = refused(InvalidArgument, lambda: codec.take_ports(box, b"ports"))
    assert ports is None or (ports and all(0 <= port < 65_536 for port in ports))
    claim = refused(InvalidArgument, lambda: operation_of(structured.take_request(RegisterRequest, box)))
    if claim is not None:
        assert len(claim.disk) == 16 and len(claim.ports) <= 9
        assert all(0 < port < 65_536 for port in claim.ports)
    keys = refused(InvalidArgument, lambda: take_keys(data))
    assert keys is None or encode_keys(keys) == data
    request = refused(InvalidArgument, lambda: IntroduceRequest.read(box))
    if request is not None:
        again = parsed(request.fields())
        assert IntroduceRequest.read(again) == request


def _take_write(box: Box, has_value: bool) -> tuple[bytes, bytes | None, tuple[int, int, int]]:
    key = codec.take_bytes(box, b"key")
    value = codec.take_blob(box, b"value") if has_value else None
    return key, value, codec.take_session(box)


def parsed(fields: bytes) -> Box:
    """Parse encoded fields as a single box."""
    found: list[Box] = []
    assert parse_boxes(fields + b"\0\0", found) == len(fields) + 2
    (box,) = found
    return box


def answers(data: bytes) -> None:
    """Responses, as clients, servers and managers decode them."""
    draw = Draw(data)
    command = draw.choice((codec.GET, b"Put", codec.SCAN, codec.HELLO))
    box = drawn_box(draw)
    for take in (codec.take_boot, codec.take_found, codec.take_value):
        refused(MadKVError, lambda: take(box))  # noqa: B023
    page = refused(ProtocolError, lambda: codec.take_page(box))
    if page is not None:
        assert codec.encode_pairs(page[0]) == join_blob(box, b"pairs")
    for name in (b"session", b"leader", b"epoch"):
        refused(ProtocolError, lambda: codec.take_answer_integer(box, name))  # noqa: B023
    refused(MadKVError, lambda: codec.raise_if_error(box, command))
    assignment = refused(ProtocolError, lambda: structured.take_response(Assignment, box))
    if assignment is not None:
        assert all(len(member.disk) == 16 for member in assignment.wanted.members)
    response = refused(ProtocolError, lambda: IntroduceResponse.read(box))
    if response is not None:
        assert IntroduceResponse.read(parsed(response.fields())) == response
    rest = draw.rest()
    ttls = refused(ProtocolError, lambda: take_ttls({b"ttls": rest}, 1))
    assert ttls is None or b"".join(map(encode_number, ttls)) == rest
    refused(ProtocolError, lambda: take_time_left({b"left_ms": rest[1:], b"deadline": rest[:1]}))
    changes = refused(ProtocolError, lambda: decode_changes(rest))
    assert changes is None or encode_changes(changes) == rest
    pairs = refused(ProtocolError, lambda: codec.decode_pairs(rest))
    assert pairs is None or codec.decode_pairs(codec.encode_pairs(pairs)) == pairs


def peer_messages(data: bytes) -> None:
    """Raft messages between replicas. The encoding is canonical, except for chunks of old format levels."""
    message = refused(ProtocolError, lambda: peer.decode(data))
    if message is not None:
        encoded = peer.Encoder().encode(message)
        assert encoded == data or (isinstance(message, SnapshotChunk) and peer.decode(encoded) == message)
        assert parsed(blob(b"message", data))


def partition_map(data: bytes) -> None:
    """The partition map that managers send to clients."""
    found = refused(ProtocolError, lambda: PartitionMap.decode(data))
    if found is not None:
        assert PartitionMap.decode(found.encode()) == found
        for key in (b"", b"m", b"\xff" * 3, *found.starts[:8]):
            assert 0 <= found.partition_of(key) < len(found.replicas)
            pieces = found.pieces(b"", key)
            assert pieces[-1][2] is None and pieces[-1][0] == found.partition_of(key)
