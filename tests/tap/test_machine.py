"""A machine under twistd: `twistd madkv-start`, and `twistd madkv-server` without managers."""

import os
import signal
import socket
import stat
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
from twisted.python.usage import UsageError

from madkv import BlockingClient
from madkv.system.ports import free_ports
from madkv.tap import server
from tests.processes import COMMAND_SECONDS_MAX, TWISTD, StoreProcess, free_port_range, madkv
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def twistd(tmp_path):
    def run(*words):
        command = [sys.executable, TWISTD, *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX)

    yield run
    for file in tmp_path.rglob("*.pid"):
        with suppress(ProcessLookupError):
            os.kill(int(file.read_text()), signal.SIGKILL)


@pytest.fixture
def address():
    return f"127.0.0.1:{free_port_range(3)}"


def end(pid_file, number):
    daemon = psutil.Process(int(pid_file.read_text()))
    daemon.send_signal(number)

    def has_exited():
        with suppress(psutil.NoSuchProcess):
            return daemon.status() == psutil.STATUS_ZOMBIE
        return True

    wait_until(has_exited)


def client(address):
    return BlockingClient(address, timeout=COMMAND_SECONDS_MAX)


@pytest.mark.gate
def test_a_server_without_managers_is_the_durable_machine_of_madkv_start(twistd, address, tmp_path):
    done = twistd("--umask=022", "madkv-server", "--listen", address)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    with client(address) as store:
        store.put("colour", "green")
    end(tmp_path / "twistd.pid", signal.SIGKILL)
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("madkv-data/*/*.mdb")} == {0o600}
    with StoreProcess(tmp_path / "madkv-data"), client(address) as store:
        assert store.get("colour") == b"green"


@pytest.mark.gate
def test_a_refusal_reaches_the_launcher(twistd, address, tmp_path):
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "notes.txt").touch()
    port = int(address.partition(":")[2])
    with socket.create_server(("127.0.0.1", port + 1)):
        for words, why in (
            (["madkv-start", address, "--dir=full"], "contains unrelated files"),
            (["madkv-start", f"0.0.0.0:{port}"], "add --new"),
            (["madkv-start", address, "--partitions=2"], f"cannot listen on 127.0.0.1:{port + 1}"),
            (["--nodaemon", "madkv-start", address, "--dir=full"], "contains unrelated files"),
            (["madkv-server", "--listen", address, "--backer=full"], "contains unrelated files"),
        ):
            done = twistd(*words)
            (line,) = done.stderr.splitlines()
            assert done.returncode == 1 and line.startswith("madkv-s") and why in line
    assert sorted(os.listdir(tmp_path)) == ["full", "twistd.log"]


@pytest.mark.parametrize("option", ["--backer", "--tls-ca"])
def test_an_empty_path_is_refused(option):
    with pytest.raises(UsageError, match=f"{option}.* empty"):
        server.Options().parseOptions([f"{option}="])


def test_the_help_and_the_usage_errors_are_those_of_madkv_start(twistd):
    shown = twistd("madkv-start", "--help")
    assert shown.returncode == 0 and shown.stdout.startswith("usage: twistd madkv-start")
    assert "--secret-file" in shown.stdout
    wrong = twistd("madkv-start", "--secret=x")
    assert wrong.returncode == 2 and "--secret requires --join" in wrong.stderr


def test_a_store_with_tls_is_prepared_in_the_run_directory_and_keeps_its_tls(twistd, address, tmp_path):
    (tmp_path / "run").mkdir()
    assert twistd("--rundir=run", "madkv-start", address, "--secure", "--prepare").returncode == 0
    assert not list(tmp_path.rglob("*.pid"))
    assert twistd("--rundir=run", "madkv-server").returncode == 0
    assert madkv("put", "colour", "green", "--dir", tmp_path / "run" / "madkv-data").returncode == 0
    wait_until(lambda: f"serving on {address} with TLS" in (tmp_path / "twistd.log").read_text())


def test_one_script_starts_and_restarts_three_machines_in_turn(twistd, tmp_path):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    for words in ["--peers", ",".join(addresses)], []:
        for number, address in enumerate(addresses):
            done = twistd(
                f"--pidfile={number}.pid", f"-l{number}.log", "madkv-start", address, f"--dir={number}", *words
            )
            assert done.returncode == 0, done.stderr
        with client(",".join(addresses)) as store:
            assert store.add("starts") == 2 - bool(words)
        for number in range(3):
            end(tmp_path / f"{number}.pid", signal.SIGTERM)
    assert not list(tmp_path.glob("*.pid"))


def test_the_processes_of_partitions_write_to_the_log_file(twistd, address, tmp_path):
    assert twistd("madkv-start", address, "--partitions=2").returncode == 0
    wait_until(lambda: "s1.0 serves on port" in (tmp_path / "twistd.log").read_text())


def test_a_run_directory_has_the_pid_file_and_makes_a_relative_backer_ambiguous(twistd, address, tmp_path):
    (tmp_path / "run").mkdir()
    assert "must be an absolute path" in twistd("--rundir=run", "madkv-server", "--backer=madkv-data").stderr
    assert twistd("--rundir=run", "madkv-server", "--listen", address).returncode == 0
    assert "Another twistd server is running" in twistd("--rundir=run", "madkv-server").stderr
    assert [*tmp_path.rglob("*.pid")] == [tmp_path / "run" / "twistd.pid"]
