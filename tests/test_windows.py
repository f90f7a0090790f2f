"""What should run on Windows does so without the POSIX modules, and the rest says what to use instead."""

import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from madkv import BlockingClient
from madkv.cli import ON_WINDOWS
from madkv.client.io.system import WRITABLE, SelectPoll
from tests.operate.sample_backup import verify
from tests.processes import ROOT, StoreProcess, free_address

LIKE_WINDOWS = """
import asyncio, errno, os, select, socket, sys
import twisted.internet.reactor  # by `sys.platform`, it would need the modules that are hidden below

for name in "fcntl grp pwd resource termios tty".split():
    sys.modules[name] = None
del select.poll, os.geteuid, os.pread, os.statvfs

errno.WSAEWOULDBLOCK = 10035
def connect_ex(sock, address, real=socket.socket.connect_ex):
    return errno.WSAEWOULDBLOCK if (status := real(sock, address)) == errno.EINPROGRESS else status
def strict_select(readers, writers, others, *timeout, real=select.select):
    if not (readers or writers or others):
        raise OSError(10022, "select without sockets")
    return real(readers, writers, others, *timeout)
"""
"""Imitates those traits of Python on Windows that have broken MadKV there."""
BLOCKING = """
socket.socket.connect_ex, select.select = connect_ex, strict_select
"""
CLIENTS = """
import madkv, madkv.contrib.django, madkv.contrib.limits
from twisted.internet import task

async def use(store):
    async with store.lock("windows/lock"):
        print(await store.add("windows/count"))
    await store.close()

async def use_all(reactor):
    await use(madkv.TwistedClient(reactor))
    asyncio.run(use(madkv.AsyncClient()))
    socket.socket.connect_ex, select.select = connect_ex, strict_select
    with madkv.BlockingClient() as store, store.lock("windows/lock"):
        print(store.add("windows/count"), madkv.contrib.django.MadKVCache("", {}).get("missing"))
    try:
        madkv.BlockingClient(sys.argv[1], timeout=0.3, notice=str).get("key")
    except madkv.TimedOut as error:
        print("refused" in str(error))

task.react(use_all)
"""
COMMANDS = """
from madkv.cli import main

for line in sys.argv[1:]:
    print("status", main(line.split()), flush=True)
"""
BACKUP = """
import tempfile, madkv.operate.backups.backup
from madkv.cli import main

del os.O_DIRECTORY
vars(os).pop("O_TMPFILE", None)
tempfile.TemporaryFile = tempfile.NamedTemporaryFile
sys.platform = "win32"
sys.exit(main())
"""
CERTIFICATES = """
import shutil, subprocess, uuid, madkv.cli, twisted.internet.ssl

sys.platform = "win32"
"""
PORTABLE = (
    "-p madkv.client -p madkv.contrib -p madkv.cli -p madkv.status -m madkv.pytest_plugin -m madkv.system.console "
    "-m madkv.system.lookups -m madkv.system.os_errors -m madkv.rpc.client -m madkv.rpc.tls -m madkv.tls "
    "-m madkv.shell.get_put -m madkv.shell.keys -m madkv.shell.prompt -m madkv.shell.terminal -m madkv.operate.status "
    "-m madkv.system.sync -m madkv.operate.backups.backup -m madkv.operate.backups.backup_file "
    "-m madkv.operate.backups.backup_stream"
).split()
"""The code that runs on Windows and uses the operating system."""
ON_MACOS = ["--exclude", "runtime/epoll.py|storage/files.py", "-p", "madkv"]
"""Everything runs on macOS, but these two files find out at run time which of Linux's calls are available."""


def like_windows(code: str, *words: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", LIKE_WINDOWS + code, *words]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)


def test_the_clients_and_backends_work(durable_store: StoreProcess) -> None:
    with BlockingClient(durable_store.address) as store:
        store.delete_range(prefix="windows/")
    done = like_windows(CLIENTS, free_address(), MADKV_ADDRESS=durable_store.address)
    assert (done.stdout, done.stderr) == ("1\n2\n3 None\nTrue\n", "")


@pytest.mark.slow
def test_the_commands_work(durable_store: StoreProcess) -> None:
    lines = ["put w 1", "increment w", "get w", "expire w 900", "ttl w", "list w", "delete w", "status"]
    assert {line.split()[0] for line in lines} == set(ON_WINDOWS) - {
        "backup",
        "certificates",
        "watch",
    }
    done = like_windows(BLOCKING + "import madkv.shell.prompt" + COMMANDS, *lines, MADKV_ADDRESS=durable_store.address)
    assert (done.stdout.count("status 0\n"), done.stderr) == (len(lines), "")


@pytest.mark.slow
@pytest.mark.parametrize("to_stdout", [False, True], ids=["file", "stdout"])
def test_a_backup_is_sound(durable_store: StoreProcess, tmp_path: Path, to_stdout: bool) -> None:
    with BlockingClient(durable_store.address) as store:
        store.put("windows/lines", "a\nb")
    (path := tmp_path / "the.backup").write_text("an older one")
    redirect = f"os.dup2(os.open({str(path)!r}, os.O_WRONLY | os.O_TRUNC), 1)\n" * to_stdout
    words = ["backup", "-"] if to_stdout else ["backup", "--force", str(path)]
    done = like_windows(BLOCKING + redirect + BACKUP, *words, MADKV_ADDRESS=durable_store.address)
    assert done.returncode == 0, done.stderr
    assert verify(path).pairs > 0
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.slow
def test_certificates_are_issued(tmp_path: Path) -> None:
    lines = f"certificates --dir {tmp_path}/tls", f"certificates --ca {tmp_path}/tls --program web --dir {tmp_path}/web"
    done = like_windows(CERTIFICATES + COMMANDS, *lines)
    assert (done.stdout.count("status 0\n"), done.stderr) == (2, "")
    assert (tmp_path / "web" / "ca.pem").read_bytes() == (tmp_path / "tls" / "ca.pem").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "words", "status"),
    [
        ("from madkv.cli import main; main()", ["start"], 2),
        ("from twisted.scripts.twistd import run; run()", ["madkv-server"], 1),
    ],
    ids=["madkv", "twistd"],
)
def test_a_server_says_in_one_line_what_to_use(code: str, words: list[str], status: int) -> None:
    if "twistd" in code:  # by `sys.platform`, twistd itself needs them
        code = "del sys.modules['pwd'], sys.modules['grp']\n" + code
    done = like_windows(code, *words)
    assert (done.returncode, done.stderr.count("\n")) == (status, 1)
    assert done.stderr.endswith("does not run on Windows: use WSL or Docker\n")


@pytest.mark.slow
def test_the_plugin_fails_only_the_tests_that_need_its_server(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import sys\n"
        "def test_unrelated(monkeypatch): assert 'madkv.client' not in sys.modules\n"
        "def test_store(madkv_store): pass\n"
        "def test_later(monkeypatch): pass\n"
    )
    words = ["-q", "-p", "no:cacheprovider", "-p", "madkv.pytest_plugin", "--rootdir", tmp_path, tmp_path]
    done = like_windows("import pytest; pytest.main()", *words, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert "2 passed, 1 error" in done.stdout, done.stdout + done.stderr
    assert "_\nMadKV's test server does not run on Windows: use WSL or Docker\n=" in done.stdout


def test_a_failed_connect_that_select_reports_as_an_exception_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as sock, monkeypatch.context() as patch:
        (poll := SelectPoll()).register(sock.fileno(), WRITABLE)
        patch.setattr(select, "select", lambda readers, writers, others, seconds: ([], [], others))
        patch.setattr(os, "name", "nt")
        assert poll.poll(0) == [(sock.fileno(), WRITABLE)]


@pytest.mark.slow
@pytest.mark.parametrize(("platform", "code"), [("win32", PORTABLE), ("darwin", ON_MACOS)], ids=["win32", "darwin"])
def test_the_code_has_no_type_errors_on_other_systems(platform: str, code: list[str], mypy_cache: Path) -> None:
    options = ["--platform", platform, "--follow-imports=silent", "--no-warn-unreachable", f"--cache-dir={mypy_cache}"]
    command = [sys.executable, "-m", "mypy", *options, *code]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
