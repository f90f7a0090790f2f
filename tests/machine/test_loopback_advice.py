"""Someone who adds a host to a store on loopback learns why that fails, and what to do."""

import socket
from pathlib import Path

import pytest

from madkv.cli import main
from madkv.errors import ClusterUnreachable
from madkv.machine.answers import Answer, Peer
from madkv.machine.certificates.enrol import wait_for
from madkv.machine.decision import Local, Request, decide
from madkv.storage.directory.directory import ADDRESSES_FILE


@pytest.mark.parametrize(("host", "is_advised"), [("127.0.0.1", True), ("kv0", False)])
def test_invite_says_how_to_leave_loopback(
    host: str, is_advised: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / ADDRESSES_FILE).write_text(f"{host}:7\n")
    assert main(["invite", "--dir", str(tmp_path)]) == 1
    said = capsys.readouterr().err
    assert ("only on loopback" in said) == ("`madkv start HOST:7`" in said) == is_advised


@pytest.mark.parametrize(
    ("own", "store", "is_advised"), [("kv1", "kv0", True), ("kv1", "127.0.0.1", True), ("::1", "::1", False)]
)
def test_an_unanswered_join_from_another_host_says_how_to_leave_loopback(
    own: str, store: str, is_advised: bool
) -> None:
    request = Request((own, 1), (own, 1), join=((store, 7),))
    why = decide(request, Local("data"), {(store, 7): Answer(Peer.SILENT)}).why
    assert ("only on loopback" in why) == ("`madkv start HOST:7`" in why) == is_advised


def test_an_enrolment_names_the_host_that_it_cannot_reach(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_such_name(*arguments: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", no_such_name)
    with pytest.raises(ClusterUnreachable, match="cannot reach kv0:7: Name or service not known"):
        wait_for(("kv0", 7))
