"""Enrols programs in a real store, and checks their access."""

import shlex
from pathlib import Path

import pytest

from madkv import BlockingClient, Denied
from madkv.model.rights import Table
from madkv.operate.security import rights
from madkv.pki.authority import files
from tests.processes import madkv
from tests.waiting import wait_until


def succeed(*words: str | Path) -> str:
    done = madkv(*words)
    assert done.returncode == 0, done
    return done.stdout


def invitation(root: Path, *words: str) -> list[str]:
    return shlex.split(succeed("invite", *words, "--dir", root))[1:]


def enrol(root: Path, directory: Path, *words: str) -> Path:
    succeed(*invitation(root, *words), "--dir", directory)
    return directory


def client(address: str, directory: Path, name: str = "client") -> BlockingClient:
    return BlockingClient(address, tls=files(directory, name))


def assert_shut_out(address: str, directory: Path, why: str, key: str = "web/a") -> None:
    with client(address, directory) as program, pytest.raises(Denied, match=why):
        program.get(key)


def table_of(root: Path) -> Table:
    return rights.read(rights.admin_client_in(root)).table


def await_machines(root: Path, count: int) -> None:
    def is_ready() -> bool:
        return len(table_of(root).machines) == count and madkv("status", "--dir", root).returncode == 0

    wait_until(is_ready, lambda: madkv("status", "--dir", root), poll_seconds=0.2)
