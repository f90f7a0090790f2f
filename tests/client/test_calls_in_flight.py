"""All clients, with concurrent calls where supported, against a real server and against misbehaving ones."""

import os
import resource
import socket

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet import reactor
from twisted.internet.defer import CancelledError, gatherResults

from madkv.client.core import retry
from madkv.errors import Abandoned, InvalidArgument, OutOfFiles, VersionMismatch
from madkv.limits import AMP_VALUE_BYTES_MAX, KEY_BYTES_MAX, SCAN_PAGE_BYTES, SESSION_CALLS_MAX, VALUE_BYTES_MAX
from madkv.wire import codec
from madkv.wire.boxes import Box
from tests.client.cluster_in_process import FACES, IN_FLIGHT, ClientOf, failure_of, network
from tests.client.proxy import Fate, Proxy, is_written
from tests.hosts import port_that
from tests.processes import ServerProcess, free_address
from tests.waiting import wait_in_reactor

SIZES = AMP_VALUE_BYTES_MAX - 1, AMP_VALUE_BYTES_MAX, AMP_VALUE_BYTES_MAX + 1, VALUE_BYTES_MAX


@FACES
@pytest_twisted.ensureDeferred
async def test_every_basic_operation_returns_the_expected_result(face: str, server: ServerProcess) -> None:
    of = face.encode()  # a key prefix, because all tests share the server
    async with ClientOf(face, server=server.address) as client:
        assert await client.get(of + b".a") is None
        assert await client.put(of + b".a", b"1") is False
        assert await client.put(of + b".a", b"2") is True
        assert await client.swap(of + b".a", b"3") == b"2"
        assert await client.swap(of + b".b", b"4") is None
        assert await client.scan(of + b".", of + b".~") == [(of + b".a", b"3"), (of + b".b", b"4")]
        assert await client.scan(of + b".c", of + b".~") == []
        assert await client.delete(of + b".a") is True
        assert await client.delete(of + b".a") is False
        for value in (b"", b"\0", b"\n", b"a b\r\n", bytes(range(256)), *(b"v" * size for size in SIZES)):
            await client.put(of + b".\0\xff", value)
            assert await client.get(of + b".\0\xff") == value
            assert await client.swap(of + b".\0\xff", b"") == value


@FACES
@pytest_twisted.ensureDeferred
async def test_bounds_are_checked_before_anything_is_sent(face: str) -> None:
    """There is no server, so a call that was sent would hang."""
    long_key, long_value = b"k" * (KEY_BYTES_MAX + 1), b"v" * (VALUE_BYTES_MAX + 1)
    async with ClientOf(face, server=free_address()) as client:
        for call, *arguments in (
            *((call, key) for call in (client.get, client.delete) for key in (b"", long_key, 1)),
            *((call, key, b"") for call in (client.put, client.swap) for key in (b"", long_key)),
            *((call, b"k", value) for call in (client.put, client.swap) for value in (long_value, 1)),
            *((client.scan, long_key, b"z"), (client.scan, b"a", long_key)),
        ):
            assert isinstance(await failure_of(call(*arguments)), InvalidArgument)
        assert await client.scan(b"z", b"a") == []


@pytest.mark.gate
@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_more_calls_in_flight_than_the_window_allows(face: str, server: ServerProcess) -> None:
    of = face.encode()  # a key prefix, because all tests share the server
    async with ClientOf(face, server=server.address) as client:
        number = SESSION_CALLS_MAX + 300
        puts = [client.put(of + b".window.%d" % each, b"%d" % each) for each in range(number)]
        gets = [client.get(of + b".none") for _ in range(number)]
        assert await gatherResults(puts) == [False] * number
        assert await gatherResults(gets) == [None] * number
        assert len(await client.scan(of + b".window.", of + b".window.~")) == number


@pytest.mark.gate
@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_swaps_continue_when_their_answers_fill_the_session(face: str, server: ServerProcess) -> None:
    """The server then executes only the oldest swap. If that swap backed off, throughput would drop to one or two per
    second.
    """
    of = face.encode()  # a key prefix, because all tests share the server
    keys = [of + b".swap.%d" % number for number in range(300)]
    async with ClientOf(face, server=server.address) as client:
        value = b"v" * 60_000
        await gatherResults([client.put(key, value) for key in keys])
        swaps = gatherResults([client.swap(key, b"") for key in keys])
        assert await swaps.addTimeout(60, reactor) == [value] * len(keys)


@pytest.mark.gate
@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_large_requests_and_responses_in_flight_do_not_deadlock(face: str, server: ServerProcess) -> None:
    """Both directions are saturated, so each side must keep reading while it cannot write."""
    of = face.encode()  # a key prefix, because all tests share the server
    async with ClientOf(face, server=server.address) as client:
        old, new = b"o" * VALUE_BYTES_MAX, b"n" * VALUE_BYTES_MAX
        keys = [of + b".large.%d" % number for number in range(24)]
        assert await gatherResults([client.swap(key, old) for key in keys]) == [None] * len(keys)
        assert await gatherResults([client.swap(key, new) for key in keys]) == [old] * len(keys)
        await gatherResults([client.delete(key) for key in keys])


@FACES
@pytest_twisted.ensureDeferred
async def test_concurrent_scans_over_many_pages_each_return_all_pairs(face: str, server: ServerProcess) -> None:
    of = face.encode()  # a key prefix, because all tests share the server
    async with ClientOf(face, server=server.address) as client:
        value = b"v" * (SCAN_PAGE_BYTES // 8)
        pairs = [(of + b".scan.%05d" % number, value) for number in range(20)]
        await gatherResults([client.put(*pair) for pair in pairs])
        scans = [client.scan(of + b".scan.", of + b".scan.~") for _ in range(5)]
        later = client.put(of + b".scan.00000x", b"in no scan, or as a whole")
        results = await gatherResults(scans)
        await later
        with_later = sorted([*pairs, (of + b".scan.00000x", b"in no scan, or as a whole")])
        assert all(result in (pairs, with_later) for result in results)


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_a_cancelled_call_does_not_affect_others(face: str, server: ServerProcess) -> None:
    of = face.encode()  # a key prefix, because all tests share the server
    async with ClientOf(face, server=server.address) as client:
        puts = [client.put(of + b".cancel.%d" % number, b"") for number in range(SESSION_CALLS_MAX + 200)]
        # Cancel some calls before the connection exists, some in flight, and some while they wait for a window slot.
        for put in puts[::3]:
            put.cancel()
        await client.get(of + b".cancel")
        for put in puts[1::3]:
            put.cancel()
        for position, put in enumerate(puts):
            if position % 3 == 2:
                assert await put is False
            else:
                assert await put.addErrback(lambda failure: failure.trap(CancelledError)) in (False, CancelledError)
        assert await client.put(of + b".cancel.after", b"") is False


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_close_abandons_waiting_calls(face: str, server: ServerProcess) -> None:
    """Closing the client leaves no delayed calls behind."""

    of = face.encode()  # a key prefix, because all tests share the server

    def hold_answers(direction: str, box: Box) -> Fate:
        return Fate.HOLD if direction == "reply" and is_written(box) else Fate.PASS

    with Proxy(server.host, server.port, hold_answers) as proxy:
        async with ClientOf(face, server=proxy.address) as client:
            puts = [client.put(of + b".close.%d" % number, b"") for number in range(SESSION_CALLS_MAX + 50)]
            outcomes = [put.addErrback(lambda failure: failure.value) for put in puts]
            await wait_in_reactor(network, proxy.holds.is_set)
            await client.close()
            assert {type(outcome) for outcome in await gatherResults(outcomes)} == {Abandoned}


@pytest.mark.gate
@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_calls_wait_for_a_late_server_and_for_its_replacement(face: str) -> None:
    address = free_address()
    async with ClientOf(face, server=address) as client:
        puts = [client.put(b"k%d" % number, b"1") for number in range(100)]
        with ServerProcess(listen=address):
            assert await gatherResults(puts) == [False] * 100
            assert await client.put(b"k1", b"2") is True
        swaps = [client.swap(b"k%d" % number, b"3") for number in range(100)]
        with ServerProcess(listen=address):
            assert await gatherResults(swaps) == [None] * 100
            assert await client.get(b"k1") == b"3"
            await client.close()


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_calls_fail_without_a_free_descriptor_and_succeed_once_there_is_one(
    face: str, server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Calls eventually fail, and succeed again as soon as a descriptor is freed."""
    monkeypatch.setattr(retry, "OUT_OF_FILES_SECONDS", 0.1)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with ClientOf(face, server=server.address) as client:
        with open(os.devnull) as next_free:
            first = next_free.fileno()
        resource.setrlimit(resource.RLIMIT_NOFILE, (first, limits[1]))
        try:
            outcomes = [await call.addErrback(lambda failure: failure.value) for call in
                        (client.get(b"files"), client.put(b"files", b""))]  # fmt: skip
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert [type(outcome) for outcome in outcomes] == [OutOfFiles] * 2
        assert await client.get(b"files") is None


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_a_call_keeps_retrying_at_a_port_that_speaks_another_protocol(face: str) -> None:
    heard: list[bytes] = []

    def answer(connection: socket.socket) -> None:
        heard.append(connection.recv(1 << 16))
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    with port_that(answer) as address:
        async with ClientOf(face, server=address) as client:
            got = client.get(b"k").addErrback(lambda failure: failure.value)
            await wait_in_reactor(network, lambda: len(heard) >= 3)
            assert not got.called
            await client.close()
            assert isinstance(await got, Abandoned)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_protocol_version_mismatch_fails_the_call(face: str) -> None:
    def refuse(connection: socket.socket) -> None:
        connection.recv(1 << 16)
        why = "this server speaks version 9"
        connection.sendall(codec.answer_error_code(b"1", VersionMismatch.code, why))

    with port_that(refuse) as address:
        async with ClientOf(face, server=address) as client:
            for _ in range(2):
                outcome = await failure_of(client.put(b"k", b"v"))
                assert isinstance(outcome, VersionMismatch) and "version 9" in str(outcome)
