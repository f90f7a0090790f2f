"""Daemon logging: the minimum level, and the format, which is text or one JSON object per line.

This module's observer replaces twistd's, unless `--logger` is given. All lines go through a `LogQueue`.
"""

import json
import os
import signal
import stat
import sys
import syslog
import threading
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import cache, partial
from types import TracebackType
from typing import IO, Any, TextIO

from twisted.logger import (
    FileLogObserver,
    FilteringLogObserver,
    ILogObserver,
    LogEvent,
    Logger,
    LogLevel,
    LogLevelFilterPredicate,
    formatEvent,
    globalLogBeginner,
    textFileLogObserver,
)
from twisted.python import usage
from twisted.python.failure import Failure

from madkv.system.log_queue import LogQueue, start_log_queues
from madkv.system.os_errors import reason

LEVELS = tuple(level.name for level in LogLevel.iterconstants())
FORMATS = ("text", "json")
LEVEL, FORMAT = "info", "text"
"""The defaults."""
OPTIONS = [
    ["log-level", None, LEVEL, f"Minimum log level: {', '.join(LEVELS)}."],
    ["log-format", None, FORMAT, "Log format: text, or json for one object per line."],
]
"""The logging options of both daemons."""
FILE = "twistd.log"
"""The default log file of a daemonised twistd."""

_log = Logger()
_json_node: str | None = None
"""The node name for JSON logs, or None for text. It is global because, as in twistd, a process has one log."""


def check_log_options(options: usage.Options) -> None:
    """Raise UsageError for an unknown value, or for an option that conflicts with twistd's own."""
    for name, known in (("log-level", LEVELS), ("log-format", FORMATS)):
        if options[name] not in known:
            raise usage.UsageError(f"--{name}: {options[name]!r} is not one of {', '.join(known)}")
    twistd = twistd_options(options)
    if twistd.get("logger") and not _is_default(options):
        raise usage.UsageError("--log-level and --log-format cannot be combined with twistd's --logger")
    if twistd.get("logger") or twistd.get("syslog"):
        return
    if (path := log_file_of(twistd)) is not None:
        if path == "-":
            raise usage.UsageError("a process in the background cannot log to stdout: see twistd's --logfile")
        try:
            is_new = not os.path.exists(path)
            with open(path, "ab"):
                pass
            if is_new:
                os.remove(path)  # other options may still turn out to be invalid
        except OSError as error:
            raise usage.UsageError(f"cannot log to {path}, see twistd's --logfile: {reason(error, path)}") from None


def observer_of(options: usage.Options, node: str) -> ILogObserver | None:
    """Return a node's log observer, or None if the launcher has chosen its own."""
    global _json_node
    twistd = twistd_options(options)
    path = log_file_of(twistd)
    if _is_default(options) and (not twistd or twistd.get("logger")):
        _json_node = None
        return None
    if twistd.get("syslog"):
        syslog.openlog(twistd["prefix"])
        out = _queued(_write_to_syslog)
    else:
        out = standard_streams()[0] if path is None else _queued(_rotated_by_signal(LogFile(path)).write)
    observer = formatting_observer(out, options["log-format"], node)
    level = LogLevel.levelWithName(options["log-level"])
    return FilteringLogObserver(observer, [LogLevelFilterPredicate(defaultLogLevel=level)])


@cache
def standard_streams() -> tuple[LogQueue, LogQueue]:
    """Return queues for stdout and stderr. If both are the same file, they share one, which keeps lines in order."""
    out, error = sys.__stdout__, sys.__stderr__
    queue = _queued(partial(_write, error))
    if out and error and os.path.sameopenfile(out.fileno(), error.fileno()):
        return queue, queue
    return _queued(partial(_write, out)), queue


def _queued(write: Callable[[str], object]) -> LogQueue:
    return LogQueue(write, partial(last_line, "madkv", level=LogLevel.warn))


def _write(stream: TextIO | None, text: str) -> None:
    """Bypass the stream's buffer. A thread that is blocked there holds a lock that Python needs to exit."""
    if stream is not None:  # Otherwise the descriptor was closed at the start, and may now be any file.
        data = text.encode(stream.encoding, "backslashreplace")
        while data:
            data = data[os.write(stream.fileno(), data) :]


def _write_to_syslog(text: str) -> None:
    for line in text.replace("\0", r"\0").encode(errors="backslashreplace").decode().splitlines():
        syslog.syslog(line)


def formatting_observer(out: Any, log_format: str, node: str) -> FileLogObserver:
    """Return an observer that writes every event in one of the FORMATS, which then also applies to `last_line`."""
    global _json_node
    _json_node = node if log_format == "json" else None
    return textFileLogObserver(out) if _json_node is None else json_observer(out, node)


def begin_log(
    level: str | None, log_format: str, node: str, logs_elections: Callable[[], bool], path: str | None = None
) -> None:
    """Begin the log of a machine's process, on stderr or in a file. From now on, printing does not block either.

    Without a `level`, it has warnings, progress, and elections while `logs_elections` returns true.
    """
    sys.stdout, sys.stderr = standard_streams()
    out = sys.stderr if path is None else _queued(LogFile(path).write)
    start_log_queues()
    output, least = formatting_observer(out, log_format, node), LogLevel.levelWithName(level or "warn")

    def observer(event: LogEvent) -> None:
        is_election = level is None and {"leader", "term"} <= event.keys()
        is_progress = level is None and "progress" in event
        if event.get("log_level", LogLevel.info) >= least or is_progress or (is_election and logs_elections()):
            output(event)

    globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)  # type: ignore[list-item]


def observe(application: Any, observer: ILogObserver | None) -> None:
    """Install the observer, if any, in twistd's application."""
    if observer is not None:
        application.setComponent(ILogObserver, observer)
        if _json_node is not None:
            sys.excepthook = _log_exception


def _log_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Log a fatal exception as one event, instead of Python's multi-line traceback."""
    _log.failure("exiting after an exception: {why}", Failure(error, kind, trace), why=str(error))


def json_observer(out: IO[str], node: str) -> FileLogObserver:
    """Return an observer that formats each event with `line_of`."""
    return FileLogObserver(out, lambda event: line_of(event, node))


def line_of(event: LogEvent, node: str) -> str:
    """Format an event as a line of JSON: `time` (ISO 8601, UTC), `level`, `node`, `source` (the logging class),
    `message` (the full text), `fields` (the message's values) and, for a failure, `traceback`.
    """
    time, level, failure = event.get("log_time"), event.get("log_level"), event.get("log_failure")
    record: dict[str, Any] = {
        "time": None if time is None else datetime.fromtimestamp(time, UTC).isoformat(timespec="milliseconds"),
        "level": LEVEL if level is None else level.name,
        "node": node,
        "source": str(event.get("log_namespace", "")),
        "message": formatEvent(event),
    }
    if fields := _fields(event):
        record["fields"] = fields
    if failure is not None:
        record["traceback"] = failure.getTraceback()
    return json.dumps(record) + "\n"


def last_line(program: str, why: str, level: Any = LogLevel.critical) -> str:
    """Return the message that an exiting or waiting process prints on stderr, in the log's format."""
    if _json_node is None:
        return f"{program}: {why}"
    event = {"log_time": time.time(), "log_level": level, "log_namespace": program}
    return line_of({**event, "log_format": "{why}", "why": why}, _json_node).rstrip("\n")


def _fields(event: LogEvent) -> dict[str, Any]:
    """Return an event's structured values. In Twisted's legacy events they only repeat the message."""
    if event.get("log_namespace") == "log_legacy":
        return {}
    return {
        name: value if isinstance(value, (str, int, float, bool)) or value is None else str(value)
        for name, value in event.items()
        if not name.startswith("log_")
    }


def _is_default(options: usage.Options) -> bool:
    return (options["log-level"], options["log-format"]) == (LEVEL, FORMAT)


def twistd_options(options: usage.Options) -> Mapping[str, Any]:
    """Return twistd's own options, which precede the daemon's name. They are empty under any other launcher."""
    parent: Mapping[str, Any] | None = options.parent
    return {} if parent is None else parent


def log_file_of(twistd: Mapping[str, Any]) -> str | None:
    """Return the path of twistd's log file, or None for stdout."""
    path: str = twistd.get("logfile") or ""
    return None if not twistd or (twistd.get("nodaemon") and path in ("", "-")) else path or FILE


class LogFile:
    """A log file that other programs, such as logrotate, may truncate or rename at any time."""

    def __init__(self, path: str) -> None:
        """Open or create the file. Raises OSError."""
        self._path = os.path.abspath(path)  # twistd may change the working directory
        self._lock = threading.Lock()
        self._file = open(self._path, "ab", 0)  # noqa: SIM115

    def write(self, text: str) -> None:
        """Append text, reopening the path if the file was renamed."""
        with self._lock:
            self._reopen_if_moved()
            self._file.write(text.encode(errors="backslashreplace"))

    def rotate(self) -> None:
        """Start a new file. The current one gets the suffix `.1`, `.1` becomes `.2`, and so on."""
        with self._lock:
            if self._reopen_if_moved():
                return  # another program has just rotated the file
            names = [self._path, f"{self._path}.1"]
            while os.path.exists(names[-1]):
                names.append(f"{self._path}.{len(names)}")
            try:
                for number in reversed(range(len(names) - 1)):
                    os.rename(names[number], names[number + 1])
            except OSError:
                return  # the directory belongs to another user, so keep logging to the same file
            self._reopen_if_moved()

    def _reopen_if_moved(self) -> bool:
        """Reopen the path if it no longer refers to the open file. Return whether it was reopened."""
        opened = os.fstat(self._file.fileno())
        try:
            if os.path.samestat(opened, os.stat(self._path)):
                return False
            is_new = False
        except OSError:
            is_new = True
        try:
            file = open(self._path, "ab", 0)  # noqa: SIM115
        except OSError:
            return False  # keep logging to the old file
        self._file.close()
        self._file = file
        if is_new:
            os.fchmod(file.fileno(), stat.S_IMODE(opened.st_mode))
        return True


def _rotated_by_signal(file: LogFile) -> LogFile:
    """Make SIGUSR1 rotate the file, as it does for twistd's own logs, and return the file."""

    def rotate(number: int, frame: object) -> None:
        from twisted.internet import reactor

        call: Any = reactor
        call.callFromThread(call.callInThread, file.rotate)  # A write that is blocked holds the file's lock.

    signal.signal(signal.SIGUSR1, rotate)
    return file
