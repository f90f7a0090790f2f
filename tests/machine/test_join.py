"""The disk id that a joining machine presents."""

import socket
from pathlib import Path

import pytest

from madkv.addresses import parse_address
from madkv.errors import Rejected
from madkv.machine import join as joining
from madkv.machine.join import JOINING, disk_of, join, wait_for
from tests.processes import free_address


def test_a_machine_keeps_its_disk_id_until_it_has_joined(tmp_path: Path) -> None:
    first = disk_of(tmp_path / "one")
    assert disk_of(tmp_path / "one") == first
    (tmp_path / "one" / JOINING).unlink()
    assert first != disk_of(tmp_path / "one") != disk_of(tmp_path / "other")


def test_a_partially_written_id_was_never_sent(tmp_path: Path) -> None:
    (tmp_path / JOINING).write_text("ab" * 16)  # no trailing newline
    disk = disk_of(tmp_path)
    assert disk != b"\xab" * 16
    assert disk_of(tmp_path) == disk


def test_a_join_that_reaches_nobody_leaves_the_directory_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joining, "STARTING_SECONDS_MAX", 0.0)
    root = tmp_path / "store"
    for exists in (False, True):
        with pytest.raises(Rejected, match="nothing answers at"):
            join(root, parse_address(free_address()), "127.0.0.1", free_address(), None)
        assert root.exists() == exists
        root.mkdir(exist_ok=True)
    assert not list(root.iterdir())
    disk = disk_of(root)  # An earlier attempt may have been assigned a number for this disk id.
    with pytest.raises(Rejected, match="nothing answers at"):
        join(root, parse_address(free_address()), "127.0.0.1", free_address(), None)
    assert disk_of(root) == disk


def test_a_join_waits_for_a_store_that_is_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    """`systemctl enable --now` returns before the store listens, and the next command may be a join."""
    address, started = parse_address(free_address()), []
    monkeypatch.setattr("madkv.machine.join.time.sleep", lambda _: started.append(socket.create_server(address)))
    wait_for([parse_address(free_address()), address])
    started.pop().close()
    assert started == []
