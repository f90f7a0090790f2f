"""Results stay correct when connections break before, during and after calls."""

import signal
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import CancelledError, Deferred, gatherResults

from madkv.client.blocking import BlockingClient
from madkv.errors import OutcomeUnknown
from madkv.wire import codec
from madkv.wire.boxes import ANSWER, ASK, Box, field, join_blob
from madkv.wire.writes import take_writes
from tests.client.cluster_in_process import FACES, IN_FLIGHT, ClientOf, wait_in_thread
from tests.client.hello import CURRENT_VERSION
from tests.client.line_client import LineClient, run
from tests.client.proxy import (
    Fate,
    LoseOnce,
    Proxy,
    at_random,
    is_write,
    is_written,
    late_duplicates,
    split_boxes,
    stranger,
)
from tests.processes import Process, ServerProcess
from tests.waiting import wait_until
from tools.fixtures.writes import Model, calls

SHARE = 0.2


def breaks(seed: int, share: float, calls_made: int) -> int:
    """Return the minimum number of boxes lost before this many calls have completed.

    The seed determines the sequence of fates, but timing determines which box meets which. Each sequential call takes
    at least two boxes, its request and its response.
    """
    decide = at_random(seed, share)
    return sum(decide("", {}) is not Fate.PASS for _ in range(2 * calls_made))


def writes_of(proxy: Proxy) -> list[bytes]:
    return [raw for raw in proxy.requests if is_write(split_boxes(raw)[0][0][1])]


# --- All clients behind a proxy that loses a fifth of all boxes -------------------------------------------------


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_the_line_client_writes_exactly_once_over_breaking_connections(server: ServerProcess, seed: int) -> None:
    prefix = b"line%d." % seed
    model = Model()
    asked = expected = b""
    for operation, key, value in calls(seed, prefix, 80):
        if operation == "delete":
            asked += b"DELETE %b\n" % key
            expected += b"DELETE %b %b\n" % (key, b"found" if model.delete(key) else b"not_found")
        elif operation == "put":
            asked += b"PUT %b %b\n" % (key, value)
            expected += b"PUT %b %b\n" % (key, b"found" if model.put(key, value) else b"not_found")
        else:
            asked += b"SWAP %b %b\n" % (key, value)
            expected += b"SWAP %b %b\n" % (key, model.swap(key, value) or b"null")
    bounds = prefix, prefix + b"~"
    asked += b"SCAN %b %b\nSTOP\n" % bounds
    pairs = b"".join(b"  %b %b\n" % pair for pair in sorted(model.pairs.items()))
    expected += b"SCAN %b %b BEGIN\n%bSCAN END\nSTOP\n" % (*bounds, pairs)
    with Proxy(server.host, server.port, at_random(seed, SHARE / 2)) as proxy:
        result = run(proxy.address, asked)
        assert proxy.broken > 5
    assert result.stdout == expected
    assert result.returncode == 0
    assert all(line.startswith(b"madkv: waiting for ") for line in result.stderr.splitlines())


@pytest.mark.gate
@pytest.mark.parametrize("seed", [3, pytest.param(4, marks=pytest.mark.slow)])
def test_the_blocking_client_writes_exactly_once_despite_broken_connections_and_duplicates(
    server: ServerProcess, impatient: None, seed: int
) -> None:
    model = Model()
    prefix = b"blocking%d." % seed
    with Proxy(server.host, server.port, at_random(seed, SHARE)) as proxy, BlockingClient(proxy.address) as client:
        for operation, key, value in calls(seed, prefix, 300):
            arguments = (key,) if operation == "delete" else (key, value)
            assert getattr(client, operation)(*arguments) == getattr(model, operation)(*arguments)
            if operation == "put":
                assert client.get(key) == value
        assert client.scan(prefix, prefix + b"~") == sorted(model.pairs.items())
        assert proxy.broken > 50
        writes = writes_of(proxy)
        assert len(writes) > 300
        # The network redelivers all requests. Each broken connection had its own session, and the server still has the
        # record of its last call.
        codes = late_duplicates(server, writes)
        assert set(codes) == {b"STALE_CALL", b""}
        last: dict[int, int] = {}
        answered: dict[int, set[int]] = {}
        for raw, code in zip(writes, codes, strict=True):
            write = take_writes(join_blob(split_boxes(raw)[0][0][1], b"writes"))
            ((_, sequence, _, _),) = write.writes
            last[write.session] = sequence
            if not code:
                answered.setdefault(write.session, set()).add(sequence)
        assert len(last) > 10
        assert answered == {session: {sequence} for session, sequence in last.items()}
        proxy.decide = at_random(seed, 0)
        assert client.scan(prefix, prefix + b"~") == sorted(model.pairs.items())
        assert client.delete(prefix) is False
        client.close()
        assert late_duplicates(server, writes_of(proxy)[-1:]) == [b"UNKNOWN_SESSION"]
        assert client.scan(prefix, prefix + b"~") == sorted(model.pairs.items())


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_workers_that_share_a_client_write_exactly_once_over_breaking_connections(
    face: str, server: ServerProcess, impatient: None
) -> None:
    """Each worker has its own keys, so it knows what responses to expect."""
    prefix = b"workers.%b." % face.encode()
    finals: dict[bytes, bytes] = {}

    async def work(client: Any, number: int) -> None:
        model = Model()
        for operation, key, value in calls(number, b"%b%d." % (prefix, number), 30):
            arguments = (key,) if operation == "delete" else (key, value)
            assert await getattr(client, operation)(*arguments) == getattr(model, operation)(*arguments)
        finals.update(model.pairs)

    with Proxy(server.host, server.port, at_random(6, 0.1)) as proxy:
        async with ClientOf(face, server=proxy.address) as client:
            workers = [Deferred.fromCoroutine(work(client, number)) for number in range(20)]
            await gatherResults(workers, consumeErrors=True)
            assert proxy.broken >= breaks(6, 0.1, 30) > 0
            proxy.decide = at_random(6, 0)
            assert await client.scan(prefix, prefix + b"~") == sorted(finals.items())


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_swaps_on_one_key_form_a_chain(face: str, server: ServerProcess, impatient: None) -> None:
    """The swaps may take effect in any order, but each value is returned by exactly one other swap."""
    values = [b"%d" % number for number in range(400)]
    found: list[bytes | None] = []
    with Proxy(server.host, server.port, at_random(7, 0.1)) as proxy:
        async with ClientOf(face, server=proxy.address) as client:
            key = b"chain." + face.encode()
            for at in range(0, 400, 20):
                swaps = [client.swap(key, value) for value in values[at : at + 20]]
                found += await gatherResults(swaps, consumeErrors=True)
            proxy.decide = at_random(7, 0)
            last = await client.get(key)
        assert proxy.broken >= breaks(7, 0.1, 20) > 0
    assert sorted([*found, last], key=lambda value: value or b"") == sorted([None, *values], key=lambda v: v or b"")


# --- Each lost reply --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fate", [Fate.CUT, Fate.HALF])
@pytest.mark.parametrize("direction", ["request", "reply"])
@pytest.mark.parametrize("command", [b"Hello", b"OpenSession", b"Swap"])
def test_a_first_swap_executes_once_whichever_message_is_lost(
    server: ServerProcess, command: bytes, direction: str, fate: Fate
) -> None:
    key = b"lost.%b.%b.%b" % (command, direction.encode(), fate.name.encode())
    with BlockingClient(server.address) as direct:
        direct.put(key, b"old")
    losing = LoseOnce(command, direction, fate)
    with Proxy(server.host, server.port, losing) as proxy, LineClient(proxy.address) as client:
        assert client.ask(b"SWAP %b new" % key) == b"SWAP %b old" % key
        assert client.ask(b"SWAP %b newer" % key) == b"SWAP %b new" % key
        assert losing.lost
        assert client.stderr().count(b"\n") == 1


# --- Disconnected for longer than the session TTL ---------------------------------------------------------------------

SERVER_WHOSE_TIME_IS_OURS = """
import signal, time
from twisted.internet import reactor
from madkv.raft.configuration import Member
from tools.fixtures.servers import server_factory
from tools.fixtures.replicas import replica_in_memory
from madkv.storage.memory import MemoryStore

skipped_seconds = 0
def skip(*_):
    global skipped_seconds
    skipped_seconds += 2 * 3600
    print("two hours later", flush=True)
signal.signal(signal.SIGUSR1, skip)
def monotonic():
    return time.monotonic() + skipped_seconds
reactor.seconds = monotonic
replica = replica_in_memory(MemoryStore(), reactor, print)
replica.start()
port = reactor.listenTCP(0, server_factory(reactor, replica, b"s0", b"boot"), interface="127.0.0.1")
print("serving on", port.getHost().port, flush=True)
reactor.run()
"""


@pytest.fixture
def timed() -> Iterator[Process]:
    with Process([sys.executable, "-c", SERVER_WHOSE_TIME_IS_OURS]) as process:
        yield process


def port_of(process: Process) -> int:
    return int(process.wait_for(r"serving on (\d+)")[1])


def two_hours_pass(process: Process) -> None:
    before = process.output.count("later")
    process.signal(signal.SIGUSR1)
    for _ in range(before + 1):
        process.wait_for("two hours later")


@pytest.mark.gate
def test_a_lost_answer_and_a_lost_session_are_an_unknown_outcome(timed: Process) -> None:
    losing = LoseOnce(b"Put", "reply", Fate.CUT_FOR_LONG)
    with Proxy("127.0.0.1", port_of(timed), losing) as proxy, LineClient(proxy.address) as client:
        client.send(b"PUT away 1", b"GET away", b"STOP")
        assert losing.happened.wait(20)
        client.wait_for_stderr(b"waiting for")
        two_hours_pass(timed)
        proxy.refuse.clear()
        assert client.wait() == 3
        assert client.read_line() == b"", "there is no answer to this call or to the next one"
        waiting, unknown = client.stderr().splitlines()
        assert waiting.startswith(b"madkv: waiting for ")
        assert unknown.startswith(b"madkv: line 1: ") and b"may or may not" in unknown


@pytest.mark.gate
def test_an_expired_session_alone_causes_no_error(timed: Process) -> None:
    with LineClient(f"127.0.0.1:{port_of(timed)}") as client:
        assert client.ask(b"PUT idle 1") == b"PUT idle not_found"
        two_hours_pass(timed)
        assert client.ask(b"SWAP idle 2") == b"SWAP idle 1"
        assert client.ask(b"GET idle") == b"GET idle 2"
        assert client.stderr() == b""


@pytest.mark.gate
def test_a_write_is_not_sent_on_a_closed_connection(timed: Process) -> None:
    """The server closes a connection after an idle hour, when the session also expires. A write sent on it would be
    lost, with an unknown outcome.
    """
    losing = LoseOnce(b"Put", "reply", Fate.PASS_AND_CUT)
    with Proxy("127.0.0.1", port_of(timed), losing) as proxy, BlockingClient(proxy.address) as client:
        assert not client.put(b"quiet", b"1")
        (connection,) = client._process_state.pool.idle[0].loop.files.values()
        wait_until(lambda: not connection.is_quiet())  # until EOF arrives
        two_hours_pass(timed)
        assert client.swap(b"quiet", b"2") == b"1"


STRANGERS = {
    "another version": codec.integer(b"version", codec.PROTOCOL_VERSION + 1)
    + field(b"node", b"s0")
    + field(b"boot", b"x"),
    "of a cluster": b"".join(
        [
            CURRENT_VERSION,
            *(field(*each) for each in ((b"node", b"s0.1"), (b"boot", b""), (b"role", b"server"), (b"cluster", b"c"))),
        ]
    ),
}


@pytest.mark.parametrize("who", STRANGERS)
@FACES
@pytest_twisted.ensureDeferred
async def test_a_refusal_of_a_wrong_node_does_not_make_an_outcome_known(
    face: str, who: str, server: ServerProcess, impatient: None
) -> None:
    """The server executed the request, but the response was lost. Another node now has the address, and rejects the
    retry.
    """

    def others_come(direction: str, box: Box) -> Fate:
        if direction == "request" or not is_written(box):
            return Fate.PASS
        proxy.target = others
        return Fate.CUT

    with stranger(STRANGERS[who]) as others, Proxy(server.host, server.port, others_come) as proxy:
        async with ClientOf(face, server=proxy.address) as client:
            outcome = await client.put(b"stranger", b"x").addErrback(lambda failure: failure.value)
    assert isinstance(outcome, OutcomeUnknown), outcome


@pytest.mark.gate
@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_all_writes_in_flight_have_unknown_outcomes_if_responses_and_session_are_lost(
    face: str, timed: Process, impatient: None
) -> None:
    """Calls whose responses were lost along with the session have an unknown outcome. Later calls succeed."""
    swallowed = threading.Event()
    sent: set[int] = set()
    last = b""

    def lose_all_replies(direction: str, box: Box) -> Fate:
        """Drop the connection after the server has executed all writes."""
        nonlocal last
        if direction == "request" and is_write(box):
            sent.update(sequence for _, sequence, _, _ in take_writes(join_blob(box, b"writes")).writes)
            last = box[ASK]
        if direction == "request" or not is_written(box):
            return Fate.PASS
        if len(sent) < 50 or box[ANSWER] != last:
            return Fate.LOSE
        swallowed.set()
        return Fate.CUT_FOR_LONG

    with Proxy("127.0.0.1", port_of(timed), lose_all_replies) as proxy:
        async with ClientOf(face, server=proxy.address) as client:
            outcomes = [
                client.put(b"many.%d" % number, b"x").addErrback(lambda failure: failure.value) for number in range(50)
            ]
            await wait_in_thread(swallowed)
            two_hours_pass(timed)
            proxy.decide = at_random(0, 0)
            proxy.refuse.clear()
            for outcome in await gatherResults(outcomes):
                assert isinstance(outcome, OutcomeUnknown)
            assert await client.swap(b"many.0", b"y") == b"x"


# --- kill -9 of the client in the middle of a call --------------------------------------------------------------------


@pytest.mark.parametrize(("direction", "after"), [("request", b"old"), ("reply", b"new")])
def test_the_write_of_a_killed_client_takes_effect_only_if_its_request_arrived(
    server: ServerProcess, direction: str, after: bytes
) -> None:
    key = b"killed.%b" % direction.encode()
    with LineClient(server.address) as witness:
        witness.ask(b"PUT %b old" % key)
        holding = LoseOnce(b"Swap", direction, Fate.HOLD)
        with Proxy(server.host, server.port, holding) as proxy, LineClient(proxy.address) as client:
            client.send(b"SWAP %b new" % key)
            assert proxy.holds.wait(20)
            client.process.kill()
            client.wait()
            assert client.read_line() == b""
            assert witness.ask(b"GET %b" % key) == b"GET %b %b" % (key, after)
        # All of the dead client's requests have finished now, so the value no longer changes.
        assert witness.ask(b"GET %b" % key) == b"GET %b %b" % (key, after)
        assert witness.ask(b"SWAP %b end" % key) == b"SWAP %b %b" % (key, after)
        assert witness.ask(b"GET %b" % key) == b"GET %b end" % key


@IN_FLIGHT
@pytest_twisted.ensureDeferred
async def test_an_abandoned_call_is_not_executed_after_the_next(face: str, server: ServerProcess) -> None:
    """The abandoned request is still in the network. It arrives after the next call completes, and is rejected."""
    losing = LoseOnce(b"Put", "request", Fate.CUT)
    with Proxy(server.host, server.port, losing) as proxy:
        async with ClientOf(face, server=proxy.address) as client:
            key = b"late." + face.encode()
            given_up = client.put(key, b"given up")
            ended = given_up.addErrback(lambda failure: failure.value)
            await wait_in_thread(losing.happened)
            given_up.cancel()
            assert isinstance(await ended, CancelledError)
            assert await client.put(key, b"next") is False
            # Whether the client keeps the session depends on when it notices the loss of its connection.
            assert late_duplicates(server, writes_of(proxy)[:1])[0] in (b"STALE_CALL", b"UNKNOWN_SESSION")
            assert await client.get(key) == b"next"
