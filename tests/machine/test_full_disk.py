"""A machine whose disk has no room for its record."""

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from madkv.machine.machine import Machine
from madkv.partitions import MANAGERS
from madkv.storage.machine_record import MachineRecord, RecordFile, TLSMode, read_record


def test_a_full_machine_survives_a_join_and_records_it_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_room(path: Path, text: str) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    file, failures = RecordFile(tmp_path, MachineRecord(("kv0", 1), TLSMode.OFF)), list[Exception]()
    file.update()
    machine: Any = SimpleNamespace(file=file, _process=SimpleNamespace(fail=failures.append))
    addresses = {(MANAGERS, number): (f"kv{number}", 1) for number in (0, 1)}
    state: Any = SimpleNamespace(addresses=addresses, settings=SimpleNamespace(partitions=1))
    with monkeypatch.context() as patch:
        patch.setattr("madkv.storage.machine_record.write_durably", no_room)
        Machine._state_observed(machine, state)
        file.update(address=("kv0", 1))  # as every start does
    assert not failures
    Machine._state_observed(machine, state)
    assert (record := read_record(tmp_path)) and record.peers == {1: ("kv1", 1)}
