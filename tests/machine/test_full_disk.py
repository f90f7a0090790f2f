"""A machine whose disk has no room for its record or an invitation."""

import errno
from argparse import Namespace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from madkv.machine.machine import Machine
from madkv.model.partitions import MANAGERS
from madkv.operate.security.invite import invite
from madkv.pki.machine_certificates import make_authority
from madkv.storage import spare
from madkv.storage.directory.machine_record import MachineRecord, RecordFile, TLSMode, read_record


def test_a_full_machine_survives_a_join_and_records_it_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_room(path: Path, text: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    file, failures = RecordFile(tmp_path, MachineRecord(("kv0", 1), TLSMode.OFF)), list[Exception]()
    file.update()
    machine: Any = SimpleNamespace(file=file, _process=SimpleNamespace(fail=failures.append))
    addresses = {(MANAGERS, number): (f"kv{number}", 1) for number in (0, 1)}
    state: Any = SimpleNamespace(addresses=addresses, settings=SimpleNamespace(partitions=1), spread=None)
    with monkeypatch.context() as patch:
        patch.setattr("madkv.storage.directory.machine_record.write_durably", no_room)
        Machine._state_observed(machine, state)
        file.update(address=("kv0", 1))  # as every start does
    assert not failures
    Machine._state_observed(machine, state)
    assert (record := read_record(tmp_path)) and record.peers == {1: ("kv1", 1)}


def test_invite_names_the_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def no_room(path: Path, text: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "ADDRESSES").write_text("127.0.0.1:1")
    (tmp_path / "tls").mkdir()
    make_authority(tmp_path / "tls")
    monkeypatch.setattr("madkv.pki.invitations.write_durably", no_room)
    assert invite(Namespace(dir=tmp_path, program="", read=None, write=None)) == 1
    advice = "free some space there, or run this on another of the store's machines"
    assert capsys.readouterr().err == f"madkv invite: the disk of {tmp_path / 'tls'} is full: {advice}\n"


@pytest.mark.parametrize(("free_bytes", "is_created"), [(spare.SPARE_BYTES, False), (spare.FREE_BYTES_MIN, True)])
def test_the_spare_file_is_created_only_if_it_leaves_room_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, is_created: bool
) -> None:
    monkeypatch.setattr(spare, "free_bytes", lambda path: free_bytes)
    spare.create_spare(tmp_path)
    assert (tmp_path / spare.SPARE_FILE).exists() == is_created
