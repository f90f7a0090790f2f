"""Daemon logging with `--log-level` and `--log-format`: real processes, log rotation and the JSON format."""

import getpass
import grp
import json
import os
import re
import shutil
import signal
import socket
import subprocess
from contextlib import closing
from datetime import UTC, datetime
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from madkv.runtime.logs import LogFile, json_observer, line_of
from madkv.tap.manager import Options as ManagerOptions
from madkv.tap.server import Options as ServerOptions
from madkv.tap.server import makeService
from tests.needs import find_program, need
from tests.processes import ROOT, Process, free_address, server_command, with_files
from tests.waiting import wait_until
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.usefixtures("fresh_interpreters")

SECONDS_MAX = 60.0


def daemon(*options: str, twistd: tuple[str, ...] = ()) -> list[str]:
    """Return the command for an in-memory server on a free port, with these server and twistd options."""
    command = server_command("--listen", "127.0.0.1:0", *options)
    at = command.index("madkv-server")
    return [*command[:at], *twistd, *command[at:]]


def logged(*options: str, twistd: tuple[str, ...] = (), port: int = 0) -> list[str]:
    """Return the stdout lines of a server that is stopped as soon as it listens."""
    with Process(daemon(*options, twistd=twistd)) as server:
        server.wait_for("serving clients on")
        assert server.stop() == 0
        assert server.lines["stderr"] == []
        return server.lines["stdout"]


def accepts(address: str) -> bool:
    """Return whether the address accepts connections."""
    host, port = address.rsplit(":", 1)
    with socket.socket() as connection:
        return connection.connect_ex((host, int(port))) == 0


def refused(*command: str, environment: dict[str, str] | None = None) -> str:
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
    )
    assert done.returncode == 1
    return done.stderr + done.stdout


@pytest.mark.gate
def test_json_has_one_object_per_line() -> None:
    objects = [json.loads(line) for line in logged("--log-format", "json")]
    for each in objects:
        assert each["level"] == "info" and each["node"] == "s0"
        assert abs((datetime.now(UTC) - datetime.fromisoformat(each["time"])).total_seconds()) < 60
    (serving,) = (each for each in objects if each["message"].startswith("serving clients on "))
    assert serving["source"] == "madkv.server.in_memory.ServerInMemory"
    assert serving["message"] == f"serving clients on {serving['fields']['address']}"
    assert objects[-1]["message"] == "Server Shut Down." and "fields" not in objects[-1]


@pytest.mark.gate
def test_the_exit_message_is_json_too(tmp_path: Path) -> None:
    """A setup error still goes to stderr, and a start-up exception is logged as one event."""
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        done = subprocess.run(
            server_command("--listen", address, "--log-format", "json"),
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=SECONDS_MAX,
            check=False,
        )
    assert done.returncode == 1
    (said,) = map(json.loads, done.stderr.splitlines())
    assert (said["level"], said["node"], said["source"]) == ("critical", "s0", "madkv-server")
    assert said["message"].startswith(f"cannot listen on {address}: ")
    (tmp_path / "sitecustomize.py").write_text(
        "import sys\n"
        "if any(word.startswith('madkv-') for word in sys.orig_argv):\n"
        "    from madkv.node import process\n"
        "    process.Process._handle_signals = lambda self: 1 / 0\n"
    )
    lines = refused(*daemon("--log-format", "json"), environment={"PYTHONPATH": f"{tmp_path}:{ROOT}"}).splitlines()
    last = json.loads(lines[-1])
    assert (last["level"], last["message"]) == ("critical", "exiting after an exception: division by zero")
    assert "in startService" in last["traceback"] and all(json.loads(line)["node"] == "s0" for line in lines)


@pytest.mark.gate
def test_log_level_filters_lower_levels(tmp_path: Path) -> None:
    """The log goes to the file named by twistd's `--logfile`."""
    log, address = tmp_path / "log", free_address()
    words = ("--listen", address, "--log-level", "warn", "--log-format", "json")
    with Process(daemon(*words, twistd=("--logfile", str(log)))) as server:

        def is_listening() -> bool:
            assert server.is_running
            return accepts(address)

        wait_until(is_listening)
        server.stop()
    assert log.read_text() == "", "nothing was wrong"
    with Process(daemon("--log-level", "debug", twistd=("--logfile", str(log)))) as server:
        wait_until_serving(server, log)
        server.stop()
        assert server.output == ""
    assert "[madkv.node.process.Process#info] shutting down after a signal" in log.read_text()


def wait_until_serving(server: Process, log: Path) -> None:
    def is_serving() -> bool:
        assert server.is_running
        return "serving clients on" in log.read_text()

    wait_until(is_serving, ignoring=(FileNotFoundError,))  # the daemon may still be validating its options


def copy_and_truncate(log: Path) -> None:
    shutil.copy(log, log.with_suffix(".1"))
    os.truncate(log, 0)


def move(log: Path) -> None:
    log.rename(log.with_suffix(".1"))


def logrotate(log: Path) -> None:
    """Rotate with the rules in contrib/logrotate."""
    need("logrotate")
    text = (ROOT / "contrib" / "logrotate" / "madkv").read_text()
    group = grp.getgrgid(os.getgid()).gr_name
    text = text.replace("/var/log/madkv/*.log", str(log)).replace("su madkv madkv", f"su {getpass.getuser()} {group}")
    rules = log.with_suffix(".rules")
    rules.write_text(text)
    rules.chmod(0o600)
    command = [find_program("logrotate"), "--force", "--state", str(log.with_suffix(".state")), str(rules)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    log.with_name(f"{log.name}.1").rename(log.with_suffix(".1"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rotate", "words"),
    [(copy_and_truncate, ()), (move, ("--log-format", "json")), pytest.param(logrotate, (), marks=pytest.mark.slow)],
)
def test_another_program_rotates_the_log(tmp_path: Path, rotate: Any, words: tuple[str, ...]) -> None:
    log = tmp_path / "kv.log"
    with Process(daemon(*words, twistd=("--logfile", str(log)))) as server:
        wait_until_serving(server, log)
        rotate(log)
        server.stop()
    assert "serving clients on" in (before := log.with_suffix(".1").read_text())
    assert "shutting down after a signal" not in before
    after = log.read_text()
    assert "shutting down after a signal" in after.splitlines()[0] and "\0" not in after


@pytest.mark.gate
def test_a_signal_rotates_the_log(tmp_path: Path) -> None:
    """This matches twistd's own log files."""
    log = tmp_path / "kv.log"
    with Process(daemon(twistd=("--logfile", str(log)))) as server:
        wait_until_serving(server, log)
        server.signal(signal.SIGUSR1)

        def has_rotated() -> bool:
            assert server.is_running
            return (tmp_path / "kv.log.1").exists()

        wait_until(has_rotated)
        server.stop()
    assert "shutting down after a signal" in log.read_text()


def contents(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir()}


def test_rotated_logs_are_numbered(tmp_path: Path) -> None:
    log = LogFile(str(tmp_path / "log"))
    (tmp_path / "log").chmod(0o640)
    for text in ("first", "second", "third"):
        log.write(text)
        log.rotate()
    assert contents(tmp_path) == {"log": "", "log.1": "third", "log.2": "second", "log.3": "first"}
    assert (tmp_path / "log").stat().st_mode & 0o777 == 0o640, "other programs can still read it"
    (tmp_path / "log").rename(tmp_path / "log.0")
    log.rotate()
    log.write("fourth")
    assert contents(tmp_path) == {
        "log": "fourth",
        "log.0": "",
        "log.1": "third",
        "log.2": "second",
        "log.3": "first",
    }


def test_logging_continues_in_the_old_file_if_reopening_fails(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    log = LogFile(str(tmp_path / "logs" / "log"))
    (tmp_path / "logs").rename(tmp_path / "moved")
    log.write("a line\n")
    log.rotate()
    log.write("another\n")
    assert contents(tmp_path / "moved") == {"log": "a line\nanother\n"}
    (tmp_path / "logs").mkdir()
    log.write("a third\n")
    assert contents(tmp_path / "logs") == {"log": "a third\n"}


@pytest.mark.slow
def test_a_healthy_cluster_logs_no_warnings(tmp_path: Path) -> None:
    """This holds from bootstrap to shutdown. A node that is then started alone warns that it has no leader."""
    with Cluster.local(tmp_path, 1, 3, 1) as cluster:
        assert cluster.terminate(*cluster.shape.nodes())
        logs = [cluster.log(node).read_text() for node in cluster.shape.nodes()]
        assert all("Server Shut Down" in log for log in logs)
        assert [line for log in logs for line in log.splitlines() if re.search("#(warn|error|critical)", line)] == []
        alone = cluster.shape.node("s0.1")
        cluster.start(alone)
        cluster.wait_until(
            lambda: "#warn] group s0 has had no leader for 5 s, as far as" in cluster.log(alone).read_text(), "the line"
        )


@pytest.mark.gate
def test_level_warn_shows_warnings_but_not_info() -> None:
    with Process(with_files(700, server_command("--listen", "127.0.0.1:0", "--log-level", "warn"))) as server:
        server.wait_for(r"Process#warn\] 700 open files allow")
        assert not any("#info]" in line for line in server.lines["stdout"])


@pytest.mark.parametrize(
    ("options", "needed"),
    [(ServerOptions, ()), (ManagerOptions, ("--servers", "127.0.0.1:1", "--backer", "nowhere"))],
    ids=["server", "manager"],
)
@pytest.mark.parametrize(
    ("words", "why"),
    [
        (("--log-level", "loud"), "--log-level: 'loud' is not one of debug, info, warn, error, critical"),
        (("--log-format", "xml"), "--log-format: 'xml' is not one of text, json"),
        (("--log-format", "json"), "--log-level and --log-format cannot be combined with twistd's --logger"),
    ],
)
def test_invalid_log_options_are_rejected(
    options: Any, needed: tuple[str, ...], words: tuple[str, ...], why: str
) -> None:
    daemon = options()
    daemon.parent = {"logger": print}  # as after `twistd --logger`
    with pytest.raises(SystemExit) as ended:
        daemon.parseOptions([*needed, *words])
    assert ended.value.code == f"{daemon.program}: {why} (see --help)"


@pytest.mark.parametrize("words", [(), ("--log-format", "json")])
def test_an_unwritable_log_file_is_a_usage_error(tmp_path: Path, words: tuple[str, ...]) -> None:
    """twistd itself would exit with a traceback."""
    for twistd, why in (
        ({"nodaemon": True, "logfile": str(tmp_path / "no" / "log")}, "No such file or directory"),
        ({"nodaemon": False, "logfile": str(tmp_path)}, "Is a directory"),
    ):
        daemon = ServerOptions()
        daemon.parent = twistd
        with pytest.raises(SystemExit) as ended:
            daemon.parseOptions(words)
        line = f"cannot log to {twistd['logfile']}, see twistd's --logfile: {why}"
        assert ended.value.code == f"madkv-server: {line} (see --help)"


def test_an_embedded_service_creates_no_log_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    daemon = ServerOptions()
    daemon.parseOptions([])
    makeService(daemon)
    assert list(tmp_path.iterdir()) == []


def test_option_parsing_leaves_no_log_file(tmp_path: Path) -> None:
    daemon = ServerOptions()
    daemon.parent = {"nodaemon": False, "logfile": str(tmp_path / "log")}
    daemon.parseOptions([])
    assert list(tmp_path.iterdir()) == []


class Events:
    """A logger that records its events."""

    def __init__(self) -> None:
        self.events: list[Any] = []
        self.log = Logger("madkv.here", observer=self.events.append)


def test_a_json_line_has_the_documented_fields() -> None:
    captured = Events()
    captured.log.warn("no connection to {peer}: {why}", peer="s0.1", why=OSError("gone\nfor good"), port=7, ratio=0.5)
    (event,) = captured.events
    line = line_of(event, "s0.0")
    assert line.count("\n") == 1 and line.endswith("}\n")
    facts = json.loads(line)
    assert facts.pop("time") == datetime.fromtimestamp(event["log_time"], UTC).isoformat(timespec="milliseconds")
    assert facts == {
        "level": "warn",
        "node": "s0.0",
        "source": "madkv.here",
        "message": "no connection to s0.1: gone\nfor good",
        "fields": {"peer": "s0.1", "why": "gone\nfor good", "port": 7, "ratio": 0.5},
    }


def test_a_failure_has_its_traceback() -> None:
    captured = Events()
    try:
        raise RuntimeError("a bug")
    except RuntimeError:
        captured.log.failure("an unexpected failure", Failure())
    facts = json.loads(line_of(captured.events[0], "m.1"))
    assert (facts["level"], facts["message"]) == ("critical", "an unexpected failure")
    assert "RuntimeError: a bug" in facts["traceback"] and "fields" not in facts


def test_an_unformattable_event_still_produces_a_line() -> None:
    out = StringIO()
    observe = json_observer(out, "s0")
    observe({"log_format": "{nothing.there}", "log_level": LogLevel.info, "nothing": object()})
    observe({})
    first, second = map(json.loads, out.getvalue().splitlines())
    assert "Unable to format event" in first["message"] and first["time"] is None
    assert (second["message"], second["level"]) == ("", "info")
