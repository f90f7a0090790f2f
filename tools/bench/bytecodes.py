"""Counts the bytecodes that a leader, its followers and a gateway execute for each kind of call.

Three replicas on unsynced LMDB stores and a gateway run in one thread, with in-memory connections and stopped clocks.
The counts therefore depend on Python's version, but not on the machine or its load.

Only MadKV's own source is counted. Libraries, and the methods that attrs generates, differ between the versions that
setup.py allows. Raft messages bypass the peer transport, and nothing reaches a socket.
"""

import gc
import os
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import CodeType, FrameType, SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from twisted.internet.address import UNIXAddress
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

import madkv
from madkv.client.certificates import DIRECTORY_VARIABLE, VARIABLES
from madkv.gateway.execute import Executor
from madkv.gateway.factory import Gateway
from madkv.gateway.limits import TIMEOUT_SECONDS
from madkv.gateway.resp import encode
from madkv.gateway.service import _Store as GatewayStore  # Unlike a plain TwistedClient, it coalesces its requests.
from madkv.levels import LATEST
from madkv.model.ranges import EVERYTHING, Ownership
from madkv.model.settings import Settings
from madkv.raft.configuration import Member
from madkv.raft.messages import Message
from madkv.replica.disk import Done, Work, outcome_of
from madkv.replica.interfaces import Tuning
from madkv.replica.replica import Replica
from madkv.state.operations import AssignRanges, RaiseLevel
from madkv.storage.directory.directory import Directory
from madkv.storage.durable import DurableStorage
from madkv.storage.overlay import OverlaidPairs
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.keys import encode_keys
from madkv.wire.writes import PUT, encode_writes
from tools.fixtures.connections import Client
from tools.fixtures.managers import Manager
from tools.fixtures.replicas import in_cluster, raise_again, unobserved_replica
from tools.fixtures.servers import server_factory
from tools.fixtures.stores import configuration

Counts = dict[str, dict[str, dict[str, int]]]
"""The bytecodes per call, by kind of call, role and function."""
Step = Callable[[], object]

GATEWAY, LEADER, FOLLOWERS = COUNTED_ROLES = "gateway", "leader", "followers"
"""The followers are counted together. Most calls reach only the one in the fastest quorum."""
MANAGER, CLIENT = "manager", "client"
REPLICAS = {1: LEADER, 2: FOLLOWERS, 3: FOLLOWERS}
HOST, MANAGER_PORT, LEADER_PORT = "127.0.0.1", 3666, 3777
"""Addresses in the in-memory network."""

PACKAGE = f"{Path(madkv.__file__).parent}{os.sep}"
RECORDS, VALUE = 400, b"v" * 1000
REPEATS = 4
"""The number of calls that a count is the mean of."""
FLUSH_TICKS = 12
ROOMY_DISK = SimpleNamespace(f_frsize=1 << 20, f_blocks=1 << 20, f_bavail=1 << 20)
"""What the replicas see of their file system. On a nearly full one, the leader does more work for each write."""


class Scheduler:
    """Runs the steps of all roles in a fixed order, and knows which role is running."""

    def __init__(self) -> None:
        self.role = CLIENT
        self.reactors = {role: Reactor(self, role) for role in (*COUNTED_ROLES, MANAGER)}
        self._steps: deque[tuple[str, Step]] = deque()

    def add(self, role: str, step: Step) -> None:
        """Queue a step."""
        self._steps.append((role, step))

    def run(self, seconds: float = 0) -> None:
        """Advance all clocks, and run steps until none is left."""
        for role, reactor in self.reactors.items():
            self.add(role, partial(reactor.advance, seconds))
        while self._steps:
            self.role, step = self._steps.popleft()
            step()
        self.role = CLIENT


class Reactor(Clock):
    """The reactor of one role, with an in-memory network."""

    def __init__(self, scheduler: Scheduler, role: str) -> None:
        super().__init__()
        self.soon = partial(scheduler.add, role)
        self.services: dict[int, tuple[Reactor, Any]] = {}
        """The reactor and the protocol factory behind each port that this role can connect to."""

    def callLater(self, delay: float, callable: Callable[..., object], *args: object, **kw: object) -> Any:
        """Schedule a call. Without a delay, it runs although the clock is stopped."""
        if not delay:
            self.soon(partial(self.advance, 0))
        return super().callLater(delay, callable, *args, **kw)

    def connectTCP(self, host: str, port: int, factory: Any, **options: object) -> None:
        """Connect to one of `services`."""
        remote, service = self.services[port]
        client, server = End(self, factory.buildProtocol(None)), End(remote, service.buildProtocol(None))
        server.protocol.makeConnection(Pipe(server, client))
        client.protocol.makeConnection(Pipe(client, server))


class End(NamedTuple):
    """One end of a connection."""

    reactor: Reactor
    protocol: Any


class Pipe(StringTransport):
    """One direction of a connection."""

    def __init__(self, sender: End, receiver: End) -> None:
        super().__init__()
        self._sender = sender
        self._receiver = receiver

    def write(self, data: bytes) -> None:
        """Deliver the data in a step of the receiver."""
        self._receiver.reactor.soon(partial(self._receiver.protocol.dataReceived, data))

    def abortConnection(self) -> None:
        """Close both ends."""
        for end in self._sender, self._receiver:
            end.reactor.soon(end.protocol.connectionLost)


class SteppedDisk:
    """Runs each disk job as a later step, in place of the disk thread."""

    is_immediate = False

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Queue a job."""
        self._reactor.soon(lambda: done(outcome_of(work)))


class Group:
    """Three replicas, and a client's connection to their leader."""

    def __init__(self, scheduler: Scheduler, root: Path, cleanup: ExitStack) -> None:
        self._scheduler = scheduler
        self._replicas = {number: self._new_replica(number, root, cleanup) for number in REPLICAS}
        leader = self._replicas[1]
        leader.core.campaign()
        leader.connection_changed(self._replicas[2].core.member, True)  # starts the cycle that requests the votes
        scheduler.run()
        for operation in RaiseLevel(LATEST), AssignRanges(Ownership(1, EVERYTHING.ranges)):
            leader.propose(operation, lambda outcome: None)
            scheduler.run()
        self.service = server_factory(scheduler.reactors[LEADER], leader, b"s0.0", b"", is_clustered=True)
        self._client = Client(self.service)
        self._session = int(self.call(codec.OPEN_SESSION, field(b"client_id", bytes(16)))[b"session"])
        self._sequence = 1

    def _new_replica(self, number: int, root: Path, cleanup: ExitStack) -> Replica:
        member, reactor = Member(number, bytes([number]) * 16), self._scheduler.reactors[REPLICAS[number]]
        directory = Directory(root / str(number), "cluster", "node", member.disk)
        store = cleanup.enter_context(closing(DurableStorage(directory, configuration(*REPLICAS), shares=8)))
        pairs = OverlaidPairs(store)
        replica = unobserved_replica(
            member, store, pairs, disk=SteppedDisk(reactor), clock=reactor, send=self._send, draw=lambda n: 0,
            failed=raise_again, tuning=Tuning(), fsm=in_cluster(pairs),
        )  # fmt: skip
        replica.start()
        cleanup.callback(replica.halt)
        return replica

    def _send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            to = message.to.replica
            self._scheduler.add(REPLICAS[to], partial(self._replicas[to].receive, message))

    def call(self, command: bytes, fields: bytes) -> Box:
        """Send a request, and return its response, which must not be an error."""
        self._scheduler.add(LEADER, partial(self._client.protocol.dataReceived, codec.request(1, command, fields)))
        self._scheduler.run()
        (response,) = self._client.answers()
        assert b"_answer" in response, response
        return response

    def put(self, keys: list[bytes]) -> None:
        """Write these keys in one request."""
        first, self._sequence = self._sequence, self._sequence + len(keys)
        writes = [(PUT, first + at, key, VALUE) for at, key in enumerate(keys)]
        self.call(codec.WRITE, blob(b"writes", encode_writes(self._session, first, writes)))

    def flush(self) -> None:
        """Move all pairs from the overlays to LMDB."""
        for replica in self._replicas.values():
            replica.space.wants_flush = True
        for _ in range(FLUSH_TICKS):
            self.put([b"tick"])
            self._scheduler.run(Tuning().tick_seconds)


class RedisClient:
    """A connection to a gateway, which finds the group through a manager."""

    def __init__(self, scheduler: Scheduler, group: Group) -> None:
        self._scheduler = scheduler
        manager = Manager(Settings(len(REPLICAS), tuple((HOST, LEADER_PORT + at) for at in range(len(REPLICAS)))))
        manager.found().register_all(0)
        group.service.cluster = manager.factory.cluster
        reactor = scheduler.reactors[GATEWAY]
        reactor.services[MANAGER_PORT] = scheduler.reactors[MANAGER], manager.factory
        reactor.services[LEADER_PORT] = scheduler.reactors[LEADER], group.service
        with patch.dict(os.environ):  # The developer's certificates would turn TLS on.
            for variable in (*VARIABLES, DIRECTORY_VARIABLE):
                os.environ.pop(variable, None)
            store = GatewayStore(reactor, managers=[(HOST, MANAGER_PORT)])
        gateway = Gateway(reactor, Executor(reactor, store, TIMEOUT_SECONDS), (b"web/",), None)
        self._transport: Any = StringTransport(UNIXAddress("gateway"))
        self._connection = gateway.buildProtocol(None)
        self._connection.makeConnection(self._transport)

    def call(self, *words: bytes, expected: bytes | str) -> None:
        """Send a command, and check its reply."""
        self._scheduler.add(GATEWAY, partial(self._connection.dataReceived, encode(list(words), 2)))
        self._scheduler.run()
        assert self._transport.value() == encode(expected, 2), self._transport.value()
        self._transport.clear()


@contextmanager
def _tracing(scheduler: Scheduler) -> Iterator[Counter[tuple[str, CodeType]]]:
    """Count the bytecodes of the block by role and code object. Any other tracer, such as coverage, is suspended."""
    counts: Counter[tuple[str, CodeType]] = Counter()

    def on_call(frame: FrameType, event: str, argument: object) -> Any:
        if scheduler.role not in COUNTED_ROLES or not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        executed = 0

        def on_event(frame: FrameType, event: str, argument: object) -> Any:
            nonlocal executed
            if event == "opcode":
                executed += 1
            elif event == "return":  # A coroutine also returns at each suspension, and is then called again.
                counts[scheduler.role, frame.f_code] += executed
            return on_event

        return on_event

    tracer, is_collecting = sys.gettrace(), gc.isenabled()
    gc.disable()  # A collection could run the finalizers of unrelated objects.
    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(tracer)
        if is_collecting:
            gc.enable()


def _name_of(code: CodeType) -> str:
    """Return a function's file and name. Comprehensions and nested functions belong to the function around them."""
    return f"{code.co_filename.removeprefix(PACKAGE)}:{code.co_qualname.partition('.<locals>')[0]}"


def _count(scheduler: Scheduler, call: Step) -> dict[str, dict[str, int]]:
    call()  # The first call may connect, open a session or start a timer.
    with _tracing(scheduler) as counts:
        for _ in range(REPEATS):
            call()
    by_role = {role: Counter[str]() for role in COUNTED_ROLES}
    for (role, code), count in counts.items():
        by_role[role][_name_of(code)] += count
    return {
        role: {name: round(count / REPEATS) for name, count in sorted(functions.items())}
        for role, functions in by_role.items()
        if functions
    }


def measure() -> Counts:
    """Return the counts of the code in this checkout. This needs CPython 3.14."""
    draw, keys = Random(1), [b"user%019d" % number for number in range(RECORDS)]
    scheduler = Scheduler()
    count = partial(_count, scheduler)

    def scan() -> None:
        at = draw.randrange(RECORDS - 50)
        group.call(codec.SCAN, field(b"start", keys[at]) + field(b"end", keys[at + 49]))

    def put_new_keys(number: int) -> None:
        group.put([draw.choice(keys) + draw.randbytes(8) for _ in range(number)])

    with TemporaryDirectory(prefix="madkv-") as root, ExitStack() as cleanup:
        cleanup.enter_context(patch("os.statvfs", lambda path: ROOMY_DISK))
        group = Group(scheduler, Path(root), cleanup)
        redis = RedisClient(scheduler, group)
        redis_set = partial(redis.call, b"SET", b"key", VALUE, expected="OK")
        redis_set()
        group.put(keys)
        unflushed_scan = count(scan)
        group.flush()
        return {
            "Scan of 50, unflushed": unflushed_scan,
            "Scan of 50": count(scan),
            "Get": count(lambda: group.call(codec.GET, field(b"key", draw.choice(keys)))),
            "64 Gets": count(lambda: group.call(codec.READ, blob(b"keys", encode_keys(draw.sample(keys, 64))))),
            "Put": count(lambda: group.put([draw.choice(keys)])),
            "Put of a new key": count(partial(put_new_keys, 1)),
            "64 Puts of new keys": count(partial(put_new_keys, 64)),
            "Redis GET": count(partial(redis.call, b"GET", b"key", expected=VALUE)),
            "Redis SET": count(redis_set),
        }
