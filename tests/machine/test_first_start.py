"""While a new cluster lacks a node, messages say that a first start needs all. In an existing one, they do not."""

from pathlib import Path

import pytest
from twisted.internet.defer import fail
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs, formatEvent

from madkv.cli import main
from madkv.cli.local_store import locate
from madkv.client.core.retry import RetryState
from madkv.client.core.router import Router
from madkv.errors import Busy, NotLeader, Rejected
from madkv.machine.answers import Answer, Peer
from madkv.machine.decision import Local, Request, decide
from madkv.machine.peer_queries import StartupPort
from madkv.manager.bootstrap import Bootstrap
from madkv.model.node_id import parse_node
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.pki.authority import DIRECTORY
from madkv.pki.machine_certificates import staging_of
from madkv.raft.configuration import DISK_ID_BYTES, Member
from madkv.status.health import ailments
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND

RULE = "first start needs all"


@pytest.mark.parametrize(("error", "is_new"), [(ConnectionRefusedError(), True), (NotLeader("no leader"), False)])
def test_an_empty_manager_logs_the_rule_unless_a_peer_has_a_store(error: Exception, is_new: bool) -> None:
    bootstrap = Bootstrap(
        clock=Clock(),
        me=Member(0, bytes(DISK_ID_BYTES)),
        settings=Settings(1, (("a", 1),)),
        ports=(1, 2, 3),
        send=lambda peer, request: fail(error if peer == 1 else ConnectionRefusedError()),
        decided=lambda first: None,
        failed=pytest.fail,
    )
    with capturedLogs() as events:
        bootstrap.start()
    assert [RULE in formatEvent(event) for event in events] == [is_new, is_new]


@pytest.mark.parametrize("other", [None, {"role": "follower", "cluster": "c"}])
@pytest.mark.parametrize("node", ["m.1", "s0.0"])
def test_status_shows_why_a_manager_waits_unless_a_node_has_a_store(node: str, other: dict[str, str] | None) -> None:
    statuses = {parse_node("m.0"): {"role": "starting", "cluster": "", "waiting": RULE}, parse_node(node): other}
    assert any(RULE in line for line in ailments(statuses, None)) == (other is None)


@pytest.mark.parametrize(
    ("peer", "expected_by", "is_new"), [(Peer.SILENT, "", True), (Peer.SILENT, "c", False), (Peer.NODE, "", False)]
)
def test_an_empty_machine_states_the_rule_unless_a_store_exists(peer: Peer, expected_by: str, is_new: bool) -> None:
    own = "kv0", 1
    answers = {own: Answer(Peer.SELF), ("kv1", 1): Answer(peer), ("kv2", 1): Answer(Peer.SILENT)}
    decision = decide(Request(own, own, peers=tuple(answers)), Local("data"), answers, expected_by)
    assert (RULE in decision.why) == decision.lacks_peers == is_new


@pytest.mark.parametrize("why", [RULE, ""])
def test_a_starting_machine_answers_clients_only_to_say_why_it_waits(why: str) -> None:
    clock = Clock()
    port = StartupPort(clock, "token")
    port.refuse_clients(why)
    protocol = port.buildProtocol(None)
    transport = StringTransport()
    protocol.makeConnection(transport)
    protocol.box_received({COMMAND: codec.HELLO, ASK: b"1"})
    clock.advance(0)
    assert why.encode() in transport.value() and bool(transport.value()) == bool(why)


def test_a_joining_machine_answers_the_probe_of_the_managers() -> None:
    clock, transport = Clock(), StringTransport()
    protocol = StartupPort(clock, "token").buildProtocol(None)
    protocol.makeConnection(transport)
    protocol.box_received({COMMAND: codec.HELLO, ASK: b"1", b"starting": b"True"})
    clock.advance(0)
    assert b"starting" in transport.value()


@pytest.mark.parametrize(("content", "times"), [(staging_of(Path(DIRECTORY)), 2), ("", 1), ("../elsewhere", 0)])
def test_commands_that_cannot_ask_a_waiting_machine_state_the_rule(content, times, tmp_path, monkeypatch, capsys):
    root = tmp_path / "madkv-data"
    (root / content).resolve().mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    assert main(["invite"]) == 1
    with pytest.raises(SystemExit):
        main(["status", "--dir", str(root)])
    assert capsys.readouterr().err.count(RULE) == times
    if times == 2:
        with pytest.raises(Rejected, match="has not finished starting") as refusal:
            locate(None, None)
        assert RULE in str(refusal.value)
    else:
        assert locate(None, None) == ("127.0.0.1:3777", None)


def test_a_client_reports_a_refusal_until_that_manager_is_silent_too() -> None:
    tries = RetryState(Router(None, "a:1,b:1"), MANAGERS)
    refusal, silence = Busy(RULE), OSError("refused")
    for first in refusal, silence:
        for error in first, silence:
            tries.choose()
            tries.failed(error)
        assert tries.reason() is first
