"""Each write that fails is logged, throttled, with its command, the start of its key and the reason."""

import signal

import pytest
from twisted.internet.task import Clock
from twisted.logger import LogLevel, capturedLogs, formatEvent

from madkv.gateway import connection  # noqa: F401  (importing it registers all commands)
from madkv.gateway.limits import BUFFER_BYTES_MAX
from madkv.gateway.refusals import RefusalLog
from madkv.limits import LOG_THROTTLE_SECONDS, VALUE_BYTES_MAX
from tests.gateway.programs import patient
from tools.harness.gateway import RespClient, running_gateway


def test_lines_are_printable_short_and_throttled():
    log = RefusalLog(clock := Clock())
    with capturedLogs() as events:
        for words in (
            [b"get", b"k"],
            [b"set", b"a\n\x1b" + b"k" * 99, b"v"],
            [b"set", b"b", b"v"],
            [b"eval", b"s", b"0"],
        ):
            log.report_request(words, "OOM no room")
        clock.advance(LOG_THROTTLE_SECONDS)
        log.report_request([b"set", b"c"], "OOM no room")
    assert {each["log_level"] for each in events} == {LogLevel.warn}
    assert list(map(formatEvent, events)) == [
        f"SET 'a\\n\\x1b{'k' * 37}' failed: OOM no room",
        "EVAL failed: OOM no room",
        "SET 'c' failed: OOM no room (1 similar lines suppressed)",
    ]


@pytest.mark.gate
def test_failed_writes_are_logged_on_every_path(backend, store, tmp_path):
    large, log = bytes(VALUE_BYTES_MAX + 1), tmp_path / "log"
    with (
        running_gateway(backend.address, log, "--prefix=web/", "--timeout=3", program=patient()) as server,
        RespClient(server.port) as call,
        store.lease(60) as lease,
    ):
        lease.put("web/leased", "holder")
        call.pipeline(
            [["set", "value", large], ["append", "request", bytes(BUFFER_BYTES_MAX)], ["expire", "leased", 1]]
        )
        call.pipeline([["multi"], ["hset", "multi", "f", large], ["incr", "n"], ["exec"]])
        call.pipeline([["watch", "w"], ["multi"], ["lpush", "watched", large], ["exec"]])
        call("eval", "redis.call('set', KEYS[1], ARGV[1])", 1, "script", large)
        backend.signal(signal.SIGSTOP)
        try:
            call("setex", "fast", 1, 1)
            call("flushdb")
        finally:
            backend.signal(signal.SIGCONT)
    refused = "SET 'value'", "APPEND 'request'", "HSET 'multi', with 1 more,", "LPUSH 'watched'", "EVAL 'script'"
    others = "EXPIRE 'leased' failed: LEASED", "SETEX 'fast' failed: TIMEOUT", "FLUSHDB failed: TIMEOUT"
    assert [
        line for line in (*(f"{each} failed: REFUSED" for each in refused), *others) if line not in log.read_text()
    ] == []
