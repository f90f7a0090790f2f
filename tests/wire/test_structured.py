"""Register and Join on the wire."""

import pytest

from madkv.errors import InvalidArgument, ProtocolError
from madkv.model.ranges import EVERYTHING
from madkv.model.rights import OPEN
from madkv.raft.configuration import Configuration, Member
from madkv.wire import commands, structured
from madkv.wire.registration import Assignment, Joined, JoinRequest, RegisterRequest
from tools.fuzzing.wire import parsed

DISK = b"d" * 16
GROUP = Configuration(frozenset({Member(1, DISK)}))
REQUEST = RegisterRequest(
    *("", 0, 1, DISK, 3777, 0, "", 1, ("::1", 3777)),
    rights=0,
    successor=0,
    ready=GROUP,
    learners={},
    files={2: 5},
    refused={2: "no port"},
)
ASSIGNMENT = Assignment("c", 1, EVERYTHING, GROUP, left=(0, 2), target={"s1.0": ("a", 1)}, rights=OPEN, is_spread=True)


@pytest.mark.parametrize(
    ("message", "declared"),
    [
        (REQUEST, commands.Register.arguments),
        (ASSIGNMENT, commands.Register.response),
        (JoinRequest(DISK, ("a", 1), True, 8), commands.Join.arguments),
        (Joined("c", 0, 1, GROUP.encode()), commands.Join.response),
    ],
)
def test_a_message_arrives_unchanged_and_fits_its_command(message, declared):
    box = parsed(structured.encode(message))
    assert structured.take_request(type(message), box) == message
    assert {name for name, kind in declared if not kind.optional} <= box.keys() <= {name for name, _ in declared}


@pytest.mark.parametrize("name", [b"files", b"learners", b"refused", b"ready", b"size"])
def test_a_malformed_field_is_named(name):
    with pytest.raises(InvalidArgument, match=name.decode()):
        structured.take_request(RegisterRequest, parsed(structured.encode(REQUEST)) | {name: b'{"1": []}'})


def test_a_response_without_a_required_field_is_a_protocol_error():
    with pytest.raises(ProtocolError, match="'cluster' is missing"):
        structured.take_response(Assignment, {})
