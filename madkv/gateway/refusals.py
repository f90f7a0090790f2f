"""Logs the writes that fail. Cache packages hide such errors from their application, and then serve the old value."""

from collections.abc import Sequence
from typing import Any

from twisted.logger import Logger, LogLevel

from madkv.errors import shown
from madkv.gateway.commands.table import COMMANDS, Call, Kind
from madkv.gateway.resp import Words, as_bytes
from madkv.rpc.log_throttle import ThrottledLog

REASON_BYTES_MAX = 300


class RefusalLog:
    """Emits at most one warning a second for each command and error code."""

    log = Logger()

    def __init__(self, reactor: Any) -> None:
        self._lines = ThrottledLog(reactor, self.log, LogLevel.warn)

    def report(self, calls: Sequence[Call], reason: object) -> None:
        """Log the first write among calls that have failed together, if there is one. `reason` is their error."""
        writes = [call for call in calls if call[0].kind in (Kind.WRITE, Kind.SCRIPT) or call[0].name[:5] == "flush"]
        if writes:
            name, text = writes[0][0].name.upper(), shown(as_bytes(reason), REASON_BYTES_MAX)
            key = "".join([f" {each[:40].decode(errors='backslashreplace')!a}" for each in _first_key(writes[0])])
            more = f", with {len(writes) - 1:,} more," if len(writes) > 1 else ""
            self._lines.emit(f"{name}{key}{more} failed: {text}", (name, text.partition(" ")[0]))

    def report_request(self, words: Words, reason: object) -> None:
        """Log a request that was refused before it became a call. Its words may be incomplete."""
        if words and (known := COMMANDS.get(words[0].lower())) is not None:
            self.report([(known, words[1:])], reason)


def _first_key(call: Call) -> Words:
    known, arguments = call
    if known.kind is Kind.SCRIPT:
        return [] if arguments[1:2] == [b"0"] else arguments[2:3]
    if known.name in ("lmpop", "zmpop"):
        return arguments[1:2]
    return arguments[:1] if known.kind is Kind.WRITE else []
