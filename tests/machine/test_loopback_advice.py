"""Someone who adds a host to a store on loopback learns why that fails, and what to do."""

from pathlib import Path

import pytest

from madkv.cli import main
from madkv.machine.answers import Answer, Peer
from madkv.machine.decision import Local, Request, decide
from madkv.storage.directory import ADDRESSES_FILE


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
