"""The log of a daemon: its lowest level, and its format, which is text or a JSON object in each line.

By default Twisted logs text of every level to stdout. An observer of this module takes its place if `--log-level` or
`--log-format` is given, or if twistd's `--logfile` names a file, which other programs may rotate.
"""

import json
import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from types import TracebackType
from typing import IO, Any

from twisted.logger import (
    FileLogObserver,
    FilteringLogObserver,
    ILogObserver,
    LogEvent,
    Logger,
    LogLevel,
    LogLevelFilterPredicate,
    formatEvent,
    textFileLogObserver,
)
from twisted.python import usage
from twisted.python.failure import Failure

from madkv.os_errors import reason

LEVELS = tuple(level.name for level in LogLevel.iterconstants())
FORMATS = ("text", "json")
LEVEL, FORMAT = "info", "text"
"""The defaults."""
OPTIONS = [
    ["log-level", None, LEVEL, f"The lowest level that is logged: {', '.join(LEVELS)}."],
    ["log-format", None, FORMAT, "The format of the log: text, or json for an object in each line."],
]
"""Options of both daemons."""
FILE = "twistd.log"
"""The default log file of a twistd in the background."""

_log = Logger()
_json_node: str | None = None
"""The node that logs JSON in this process; None for text. Like twistd's, there is one log for a process."""


def check_log_options(options: usage.Options) -> None:
    """Raise UsageError for a value that is unknown, or an option that does not go with twistd's own."""
    for name, known in (("log-level", LEVELS), ("log-format", FORMATS)):
        if options[name] not in known:
            raise usage.UsageError(f"--{name}: {options[name]!r} is not one of {', '.join(known)}")
    twistd = _twistd(options)
    for name in ("syslog", "logger"):
        if twistd.get(name):
            if _is_default(options):
                return
            raise usage.UsageError(f"--log-level and --log-format do not go with twistd's --{name}")
    if (path := _file_of(twistd)) is not None:
        if path == "-":
            raise usage.UsageError("a process in the background cannot log to stdout: see twistd's --logfile")
        try:
            is_new = not os.path.exists(path)
            with open(path, "ab"):
                pass
            if is_new:
                os.remove(path)  # the options may have other mistakes
        except OSError as error:
            raise usage.UsageError(f"cannot log to {path}, see twistd's --logfile: {reason(error, path)}") from None


def observer_of(options: usage.Options, node: str) -> ILogObserver | None:
    """Return the observer for the log of a node; None if twistd's own observer does what the options say."""
    global _json_node
    _json_node = node if options["log-format"] == "json" else None
    twistd = _twistd(options)
    path = _file_of(twistd)
    if _is_default(options) and (path is None or twistd.get("syslog") or twistd.get("logger")):
        return None
    out: Any = sys.stdout if path is None else _rotated_by_signal(LogFile(path))
    observer = textFileLogObserver(out) if _json_node is None else json_observer(out, node)
    level = LogLevel.levelWithName(options["log-level"])
    return FilteringLogObserver(observer, [LogLevelFilterPredicate(defaultLogLevel=level)])


def observe(application: Any, observer: ILogObserver | None) -> None:
    """Make twistd's application use the observer, if there is one."""
    if observer is not None:
        application.setComponent(ILogObserver, observer)
        if _json_node is not None:
            sys.excepthook = _log_exception


def _log_exception(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Log an exception that ends the process as one event. Python would write a traceback of many lines."""
    _log.failure("an exception ends the process: {why}", Failure(error, kind, trace), why=str(error))


def json_observer(out: IO[str], node: str) -> FileLogObserver:
    """Return an observer that writes each event as `line_of` formats it."""
    return FileLogObserver(out, lambda event: line_of(event, node))


def line_of(event: LogEvent, node: str) -> str:
    """Return an event as a line with a JSON object: `time` (ISO 8601, UTC), `level`, `node`, `source` (the class that
    logs), `message` (the whole text), `fields` (the values in the message) and, for a failure, `traceback`."""
    time, level, failure = event.get("log_time"), event.get("log_level"), event.get("log_failure")
    facts: dict[str, Any] = {
        "time": None if time is None else datetime.fromtimestamp(time, UTC).isoformat(timespec="milliseconds"),
        "level": LEVEL if level is None else level.name,
        "node": node,
        "source": str(event.get("log_namespace", "")),
        "message": formatEvent(event),
    }
    if fields := _fields(event):
        facts["fields"] = fields
    if failure is not None:
        facts["traceback"] = failure.getTraceback()
    return json.dumps(facts) + "\n"


def last_line(program: str, why: str) -> str:
    """Return the line on stderr with which a process ends, in the format of its log."""
    if _json_node is None:
        return f"{program}: {why}"
    event = {"log_time": time.time(), "log_level": LogLevel.critical, "log_namespace": program}
    return line_of({**event, "log_format": "{why}", "why": why}, _json_node).rstrip("\n")


def _fields(event: LogEvent) -> dict[str, Any]:
    """Return the values in an event's message. Those of Twisted's older events only repeat the message."""
    if event.get("log_namespace") == "log_legacy":
        return {}
    return {
        name: value if isinstance(value, (str, int, float, bool)) or value is None else str(value)
        for name, value in event.items()
        if not name.startswith("log_")
    }


def _is_default(options: usage.Options) -> bool:
    return (options["log-level"], options["log-format"]) == (LEVEL, FORMAT)


def _twistd(options: usage.Options) -> Mapping[str, Any]:
    """Return twistd's own options, which come before the daemon's name; none if another program runs it."""
    parent: Mapping[str, Any] | None = options.parent
    return {} if parent is None else parent


def _file_of(twistd: Mapping[str, Any]) -> str | None:
    """Return the path of the file to which twistd would log; None for stdout."""
    path: str = twistd.get("logfile") or ""
    return None if not twistd or (twistd.get("nodaemon") and path in ("", "-")) else path or FILE


class LogFile:
    """A log file that other programs may truncate or move away at any time, as logrotate does."""

    def __init__(self, path: str) -> None:
        """Open the file, or create it. Raises OSError."""
        self._path = os.path.abspath(path)  # twistd may change the working directory
        self._lock = threading.Lock()
        self._file = open(self._path, "ab", 0)  # noqa: SIM115

    def write(self, text: str) -> None:
        """Append text. If the file was moved away, begin a new one."""
        with self._lock:
            self._follow()
            self._file.write(text.encode(errors="backslashreplace"))

    def flush(self) -> None:
        """Do nothing, since there is no buffer. Observers call this."""

    def rotate(self) -> None:
        """Begin a new file. The present one gets the suffix `.1`, `.1` becomes `.2`, and so on."""
        with self._lock:
            if self._follow():
                return  # another program has just rotated the file
            names = [self._path, f"{self._path}.1"]
            while os.path.exists(names[-1]):
                names.append(f"{self._path}.{len(names)}")
            try:
                for number in reversed(range(len(names) - 1)):
                    os.rename(names[number], names[number + 1])
            except OSError:
                return  # the directory belongs to another user; the log goes on in the same file
            self._follow()

    def _follow(self) -> bool:
        """Open the file again if another one, or none, has its path. Return whether that was so."""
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
            return False  # the lines are still in the old file
        self._file.close()
        self._file = file
        if is_new:
            os.fchmod(file.fileno(), stat.S_IMODE(opened.st_mode))
        return True


def _rotated_by_signal(file: LogFile) -> LogFile:
    """Return the file, which SIGUSR1 rotates from now on, as it does those of twistd itself."""

    def rotate(number: int, frame: object) -> None:
        from twisted.internet import reactor

        call: Any = reactor
        call.callFromThread(file.rotate)

    signal.signal(signal.SIGUSR1, rotate)
    return file
