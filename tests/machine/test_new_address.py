"""A machine that restarts at a new address, and cannot serve there until a majority is back."""

from pathlib import Path

import pytest

from madkv.client import certificates
from madkv.model.addresses import parse_address
from madkv.operate.security.rights import admin_client_in
from madkv.status.query import ask_status
from madkv.storage.directory.machine_record import read_record
from tests.processes import Process, free_address, madkv, madkv_command
from tests.waiting import wait_until
from tools.harness.ports import free_port_range

pytestmark = pytest.mark.slow


def test_its_own_commands_and_clients_find_it_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old, second, third, new = (free_address() for _ in range(4))
    root, secret = tmp_path / "0", tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    secret.chmod(0o600)
    monkeypatch.setattr(certificates, "PLACES", (str(root),))

    def start(number: int, *words: str) -> Process:
        directory = tmp_path / str(number)
        return Process(madkv_command("start", *words, "--dir", directory, "--secret-file", secret))

    def status() -> str:
        return madkv("status", "--dir", root).stdout

    with start(0, old) as first:
        first.wait_for("serving on")
        with start(1, second, "--join", old), start(2, third, "--join", old):
            wait_until(lambda: "survives the loss of 1" in status(), status)

    with start(0, new) as moved:
        wait_until(lambda: "no majority" in status(), status)
        assert isinstance(ask_status(new, certificates.default_tls_files(new, None)), dict)
        assert any(admin_client_in(root).cluster_status.statuses.values())
        assert f"--join {new} " in madkv("invite", "--dir", root).stdout
        with start(1, second):
            moved.wait_for("serving on")
    record = read_record(root)
    assert record is not None
    assert (record.address, record.pending_address) == (parse_address(new), None)


def test_status_finds_the_servers_that_have_ports_of_their_own(tmp_path: Path) -> None:
    """Without them, it would advise a restore although this machine holds everything."""
    first_port = free_port_range(12)
    old, second, third, new = (f"127.0.0.1:{first_port + 3 * number}" for number in range(4))

    def start(number: int, *words: str) -> Process:
        return Process(madkv_command("start", *words, "--dir", tmp_path / str(number), "--insecure"))

    def status() -> str:
        return madkv("status", "--dir", tmp_path / "0").stdout

    with start(0, old, "--partitions", "2") as first:
        first.wait_for("serving on")
        with start(1, second, "--join", old), start(2, third, "--join", old):
            wait_until(lambda: "survives the loss of 1" in status(), status)
    with start(0, new):
        wait_until(lambda: "madkv start --alone" in status(), status)
