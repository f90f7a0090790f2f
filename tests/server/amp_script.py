"""A typical user script, which uses only the public commands and twisted.protocols.amp.

Run as `amp_script.py HOST PORT`. It prints "all is well" if every response was as expected.
"""

import struct
import sys
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.task import react
from twisted.protocols import amp

from madkv.errors import InvalidArgument, ScanExpired, StaleCall, UnknownSession, VersionMismatch
from madkv.wire.commands import (
    Add,
    CloseSession,
    CompareAndSwap,
    Delete,
    Expire,
    Get,
    Hello,
    OpenSession,
    Page,
    Put,
    PutFor,
    PutIf,
    PutNext,
    Scan,
    Swap,
    TimeLeft,
    Watch,
)


class StartTLS(amp.Command):
    """A stand-in for Twisted's command of the same name, which needs a TLS library before it sends anything."""


BIG = bytes(range(256)) * 4096


async def scan(server: amp.AMP, start: bytes, end: bytes) -> tuple[list[tuple[bytes, bytes]], int]:
    """Return all pairs, and the number of pages."""
    page = await server.callRemote(Scan, start=start, end=end)
    pairs, pages = page["pairs"], 1
    while page["cursor"] is not None:
        page = await server.callRemote(Scan, start=start, end=end, cursor=page["cursor"])
        pairs += page["pairs"]
        pages += 1
    return pairs, pages


async def refused(call: Deferred[Any], error: type[Exception]) -> None:
    """Assert that the call fails with this error."""
    try:
        await call
    except error as refusal:
        assert str(refusal), refusal
    else:
        raise AssertionError(f"no {error.__name__}")


async def use_versions(server: amp.AMP) -> None:
    """Write conditionally, append, and catch up from a version."""
    call, key, keys = server.callRemote, b"amp-v/a", {"start": b"amp-v/", "before": b"amp-v0"}
    assert await call(Get, key=key, versions=True) == {"value": None, "version": 0}
    first = (await call(PutIf, key=key, version=0, value=BIG[:100_000], seconds=600))["version"]
    assert await call(Get, key=key, versions=True) == {"value": BIG[:100_000], "version": first}
    assert await call(PutIf, key=key, version=0, value=b"late") == {"version": None}
    listing = await call(Page, **keys, versions=True)
    assert (listing["versions"], listing["version"]) == (struct.pack(">q", first), first)

    deleted = (await call(PutIf, key=key, version=first))["version"]
    appended = await call(PutNext, prefix=b"amp-v/log/", value=b"event")
    assert appended == {"key": b"amp-v/log/%019d" % (deleted + 1), "version": deleted + 1}
    page = await call(Page, **keys, since=first)
    assert page["pairs"] == [(key, b""), (appended["key"], b"event")]
    watched = await call(Watch, **keys, since=first)
    assert watched["numbers"] == struct.pack(">qq", deleted, deleted + 1)
    assert watched["versions"] == page["versions"] == struct.pack(">qq", 0, deleted + 1)
    assert watched["store"] == page["store"] and watched["version"] == page["version"] == deleted + 1

    for bad in {"version": -1}, {"version": 2**64}, {"key": b""}, {"seconds": 0}, {"value": None, "seconds": 5}:
        await refused(call(PutIf, **{"key": key, "version": 0, "value": b"", **bad}), InvalidArgument)
    for bad in {"prefix": b"k" * 493}, {"seconds": 0}, {"seconds": 2**62}, {"value": BIG + b"x"}:
        await refused(call(PutNext, **{"prefix": key, "value": b"", **bad}), InvalidArgument)
    await refused(call(PutIf, key=key, version=0, value=BIG + b"x"), InvalidArgument)
    await refused(call(Page, **keys, since=first, reverse=True), InvalidArgument)
    for command in Page, Watch:
        await refused(call(command, **keys, since=-1), InvalidArgument)
        await refused(call(command, **keys, since=2**64), InvalidArgument)
        assert (await call(command, **keys, since=2**62))["fresh"]


async def main(host: str, port: str) -> None:
    """Exercise every command, and every error that a client can provoke."""
    server = await connectProtocol(TCP4ClientEndpoint(reactor, host, int(port)), amp.AMP())
    call = server.callRemote
    hello = await call(Hello, version=1)
    assert hello["version"] == 1 and hello["node"] and hello["boot"]
    await refused(call(Hello, version=2), VersionMismatch)
    key = b"amp-script"
    assert await call(Put, key=key, value=b"one") == {"found": False}
    assert await call(Put, key=key, value=b"two") == {"found": True}
    assert await call(Get, key=key) == {"value": b"two"}
    assert await call(Swap, key=key, value=BIG) == {"value": b"two"}
    assert await call(Get, key=key) == {"value": BIG}
    assert await call(Swap, key=key, value=b"") == {"value": BIG}
    assert await call(Get, key=key) == {"value": b""}
    assert await call(Delete, key=key) == {"found": True}
    assert await call(Delete, key=key) == {"found": False}
    assert await call(Get, key=key) == {"value": None}
    assert await call(Swap, key=key, value=b"x") == {"value": None}

    assert await call(CompareAndSwap, key=key, value=b"y") == {"swapped": False}
    assert await call(CompareAndSwap, key=key, expected=b"x", value=b"y", seconds=600) == {"swapped": True}
    assert 0 < (await call(TimeLeft, key=key))["left_ms"] <= 600_000
    assert await call(Expire, key=key) == {"found": True}
    assert await call(TimeLeft, key=key) == {"found": True, "left_ms": None, "deadline": 0}

    await refused(call(Add, key=key, number=1), InvalidArgument)
    assert await call(Put, key=key, value=b"-3") == {"found": True}
    assert await call(Add, key=key, number=5) == {"value": 2}
    assert await call(Add, key=key, number=-5) == {"value": -3}
    assert await call(PutFor, key=key, value=b"7", seconds=1000) == {"found": True}
    assert await call(Swap, key=key, value=b"x") == {"value": b"7"}
    assert await call(Add, key=key + b"-new", number=1, seconds=1000) == {"value": 1}
    assert await call(Delete, key=key + b"-new") == {"found": True}
    await refused(call(PutFor, key=key, value=b"", seconds=0), InvalidArgument)

    await use_versions(server)

    expected = [(b"amp-scan-%05d" % number, b"v" * 1000) for number in range(1000)]
    calls = [call(Put, key=key, value=value) for key, value in expected]
    for each in calls:
        assert await each == {"found": False}
    pairs, pages = await scan(server, b"amp-scan-", b"amp-scan-~")
    assert pairs == expected and pages > 3
    assert await scan(server, b"z", b"a") == ([], 1)
    await refused(call(Scan, start=b"a", end=b"z", cursor=b"12345678"), ScanExpired)

    session = (await call(OpenSession, client_id=b"c" * 16))["session"]
    assert await call(OpenSession, client_id=b"c" * 16) == {"session": session}
    first = {"key": key, "value": b"y", "session": session, "sequence": 1, "floor": 1}
    assert await call(Swap, **first) == {"value": b"x"}
    assert await call(Swap, **first) == {"value": b"x"}, "a retry is deduplicated"
    await refused(call(Swap, **{**first, "key": b"another"}), InvalidArgument)
    assert await call(Delete, key=key, session=session, sequence=2, floor=2) == {"found": True}
    await refused(call(Swap, **first), StaleCall)
    assert await call(CloseSession, session=session) == {}
    await refused(call(Put, **{**first, "sequence": 3}), UnknownSession)

    await refused(call(Put, key=b"", value=b""), InvalidArgument)
    await refused(call(Put, key=key, value=BIG + b"x"), InvalidArgument)
    await refused(call(Get, key=b"k" * 512), InvalidArgument)
    await refused(call(OpenSession, client_id=b"short"), InvalidArgument)
    await refused(call(StartTLS), amp.UnhandledCommand)
    assert await call(Get, key=key) == {"value": None}, "the connection survives all these errors"
    print("all is well", flush=True)


if __name__ == "__main__":
    react(lambda _, host, port: Deferred.fromCoroutine(main(host, port)), sys.argv[1:])
