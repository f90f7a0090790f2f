"""A group of Raft cores with a minimal driver. Its user decides when each message arrives and each disk completes."""

from collections.abc import Callable, Hashable, Iterable
from hashlib import sha256
from typing import Any, Protocol

import attrs

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS, Bounds
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import Persist, RaftCore, Ready, ReleasedRead, Role
from madkv.raft.messages import Entry, EntryKind, Message, SnapshotChunk, SnapshotReply
from tools.sim.cores.disk import Disk
from tools.sim.cores.transcript import WRITTEN, Transcript
from tools.sim.invariants import CoreState, GroupHistory, check_state, check_step

ELECTION = 2 * ELECTION_TICKS
"""Enough ticks for every election timeout to expire."""
CHUNK_BYTES = 16
"""A snapshot's data is a 32-byte digest of all applied entries, so it takes two chunks."""
STREAM_TIMEOUT_TICKS = 4 * HEARTBEAT_TICKS
"""The leader aborts a snapshot transfer after this many ticks without progress."""


def member(number: int, disk: int = 0) -> Member:
    """Return replica `number` on its first disk, or on a later one."""
    return Member(number, bytes([number, disk]) * 8)


class Checks(Protocol):
    """What watches the cores, in addition to `tools.sim.invariants`. `Referee` describes the methods."""

    def started(self, core: RaftCore, disk: Disk) -> None: ...
    def check(self, core: RaftCore) -> None: ...
    def sent(self, core: RaftCore, message: Message) -> None: ...
    def read_begun(self, core: RaftCore) -> Any: ...
    def read_served(self, core: RaftCore, start: Any, index: int) -> None: ...


@attrs.define
class Stream:
    """The driver's state for an outgoing snapshot transfer."""

    number: int
    last_index: int
    last_term: int
    configuration: Configuration
    state: bytes
    offset: int = 0
    silent_ticks: int = 0


class Node:
    """A core with its disk and its outputs. Also acts as the driver for snapshot transfers."""

    def __init__(self, group: "CoreGroup", who: Member, disk: Disk) -> None:
        self.group = group
        self.disk = disk
        configurations = disk.configurations()
        stored = disk.hard_state, configurations, disk.snapshot_index
        self.core = RaftCore(who, disk, *stored, group.draw, group.bounds, doubts_log=disk.doubts_log)
        self.state = disk.state
        self.states = {disk.snapshot_index: disk.state}
        self.writing: Persist | None = None
        self.applied: list[Entry] = []
        self.reads: list[ReleasedRead] = []
        self.refused: list[Any] = []
        self.read_starts: dict[Hashable, Any] = {}
        """The reads that are neither released nor refused."""
        self.applies = True
        """Whether the driver takes committed entries."""
        self.streams: dict[Member, Stream] = {}
        self.staged = b""
        self.started = 0
        self.staging: tuple[int, int] = (0, 0)
        self.installing: SnapshotChunk | None = None
        self.is_installing = False
        self._seen = CoreState.of(self.core)
        group.checks.started(self.core, disk)

    def check(self) -> None:
        """Check the invariants, including those across steps."""
        self.group.checks.check(self.core)
        check_state(self.core)
        self._seen = check_step(self._seen, self.core)

    def check_sent(self, message: Message) -> Message:
        """Record and check a message that leaves this node, and return it."""
        self.group.transcript.add(self.core, message)
        self.group.checks.sent(self.core, message)
        return message

    def drain(self) -> list[Message]:
        """Handle all pending Readys and return their messages. A Persist stays in progress until `write`."""
        sent: list[Message] = []
        while ready := self.core.ready(takes_entries=self.applies):
            self.take(ready, sent)
            self.check()
        for message in sent:
            self.check_sent(message)
        return sent

    def take(self, ready: Ready, sent: list[Message]) -> None:
        """Handle one Ready."""
        sent += ready.messages
        if ready.persist is not None:
            assert self.writing is None and not self.is_installing
            self.writing = ready.persist
        for entry in ready.committed:
            assert not self.is_installing
            self.state = sha256(self.state + repr(entry).encode()).digest()
            self.states[entry.index] = self.state
        self.applied += ready.committed
        self.group.history.check_committed(ready.committed)
        self.group.check_state_machine(self.core.applied_index, self.state)
        for read in ready.reads:
            if read.request in self.read_starts:
                self.group.checks.read_served(self.core, self.read_starts.pop(read.request), read.index)
        for request in ready.refused_reads:
            self.read_starts.pop(request, None)
        self.reads += ready.reads
        self.refused += ready.refused_reads
        for to in ready.snapshots_wanted:
            disk = self.disk
            self.started += 1
            self.streams[to] = Stream(self.started, disk.snapshot_index, disk.snapshot_term, disk.base, disk.state)
            assert self.core.leading is not None
            self.core.leading.snapshot_started(to, disk.snapshot_index)
            sent.append(self.chunk(to))
        for chunk in ready.chunks:
            self.stage(chunk)

    def step(self, message: Message) -> None:
        """Handle a message like the driver: step the core, and pass snapshot replies to their stream."""
        try:
            self.core.step(message)
        finally:
            self.group.transcript.add(self.core, message)
        self.check()
        if isinstance(message, SnapshotReply) and message.term == self.core.term and message.sender in self.streams:
            stream = self.streams[message.sender]
            if stream.number == message.stream and stream.offset < message.offset < len(stream.state):
                stream.offset, stream.silent_ticks = message.offset, 0
                self.group.network.append(self.check_sent(self.chunk(message.sender)))

    def tick(self) -> None:
        """Advance by one tick. Retransmit unacknowledged snapshot chunks, and eventually abort their stream."""
        self.core.tick()
        if self.core.doubt is None:
            self.disk.doubts_log = False
        self.check()
        for to, stream in list(self.streams.items()):
            progress = self.core.progress.get(to)
            if progress is None or progress.snapshot_index != stream.last_index:
                del self.streams[to]
                continue
            stream.silent_ticks += 1
            if stream.silent_ticks >= STREAM_TIMEOUT_TICKS:
                del self.streams[to]
                assert self.core.leading is not None
                self.core.leading.snapshot_aborted(to)
            elif stream.silent_ticks % HEARTBEAT_TICKS == 0:
                self.group.network.append(self.check_sent(self.chunk(to)))

    def chunk(self, to: Member) -> SnapshotChunk:
        """Return the next snapshot chunk for a peer."""
        stream = self.streams[to]
        data = stream.state[stream.offset : stream.offset + CHUNK_BYTES]
        return SnapshotChunk(
            sender=self.core.member,
            to=to,
            term=self.core.term,
            stream=stream.number,
            last_index=stream.last_index,
            last_term=stream.last_term,
            configuration=stream.configuration,
            offset=stream.offset,
            data=data,
            done=stream.offset + len(data) == len(stream.state),
        )

    def stage(self, chunk: SnapshotChunk) -> None:
        """Stage a received snapshot chunk if it is the next in order."""
        if self.installing is not None or (chunk.term, chunk.stream) < self.staging:
            return
        if self.staging != (chunk.term, chunk.stream):
            self.staging, self.staged = (chunk.term, chunk.stream), b""
        if chunk.offset == len(self.staged):
            self.staged += chunk.data
            if chunk.done:
                self.installing = chunk
        self.core.snapshot_staged(chunk, len(self.staged))

    def write(self) -> None:
        """Complete the current disk job (a Persist or an installation), and start any pending installation."""
        if self.writing is not None:
            persist, self.writing = self.writing, None
            self.disk.write(persist)
            self.core.persisted(persist)
            self.group.transcript.add(self.core, WRITTEN)
            self.check()
            self.begin_install()
        elif self.is_installing:
            chunk, state = self.installing, self.staged
            assert chunk is not None
            self.disk.install(chunk, state)
            self.state = state
            self.states[chunk.last_index] = state
            self.core.snapshot_installed(chunk.last_index, chunk.configuration)
            self.installing, self.is_installing, self.staged, self.staging = None, False, b"", (0, 0)
            self.group.check_state_machine(chunk.last_index, state)
            self.check()
        else:
            self.begin_install()

    def begin_install(self) -> None:
        """Start installing a fully staged snapshot if the core allows it. Only possible between two Persists."""
        if self.installing is not None:
            self.is_installing = self.core.snapshot_install(self.installing.last_index, self.installing.last_term)
            if not self.is_installing:
                self.installing, self.staged, self.staging = None, b"", (0, 0)

    @property
    def is_busy(self) -> bool:
        """Return whether the disk has pending work."""
        return self.writing is not None or self.installing is not None

    def compact(self, index: int | None = None) -> None:
        """Compact the log up to `index`; by default, as far as it is both applied and durable."""
        index = min(self.core.applied_index, self.core.log.stable_index) if index is None else index
        if index > self.disk.snapshot_index and not self.is_installing:
            self.disk.compact(index, self.states[index])
            self.check()

    @property
    def payloads(self) -> list[bytes]:
        """Return the applied operations."""
        return [entry.payload for entry in self.applied if entry.kind is EntryKind.OPERATION]


class CoreGroup:
    """A group of replicas numbered 1 to n. Messages stay in `network` until a test delivers or drops them."""

    def __init__(
        self,
        size: int,
        configuration: Configuration,
        draw: Callable[[int], int],
        bounds: Bounds,
        checks: Checks,
        transcript: Transcript,
    ) -> None:
        self.configuration = configuration
        self.draw = draw
        self.bounds = bounds
        self.checks = checks
        self.transcript = transcript
        self.history = GroupHistory()
        self.network: list[Message] = []
        self.nodes: dict[Member, Node] = {}
        self._states: dict[int, bytes] = {}
        for number in range(1, size + 1):
            self.add(member(number))

    def __getitem__(self, number: int) -> Node:
        return self.nodes[member(number)]

    def add(self, who: Member) -> Node:
        """Add a member with an empty disk and the group's initial configuration."""
        node = self.nodes[who] = Node(self, who, Disk(self.configuration))
        return node

    @property
    def leaders(self) -> list[Node]:
        """Return all leaders, of any term."""
        return [node for node in self.nodes.values() if node.core.role is Role.LEADER]

    @property
    def leader(self) -> Node:
        """Return the leader with the highest term."""
        return max(self.leaders, key=lambda node: node.core.term)

    def restart(self, number: int) -> Node:
        """Crash and restart a node, discarding everything that is not on its disk."""
        node = self.nodes[member(number)] = Node(self, member(number), self[number].disk)
        self.transcript.add(node.core, "starts again")
        return node

    def read(self, number: int, request: Hashable) -> None:
        """Start a read on a node. Its result must reflect everything that is committed now."""
        node = self[number]
        node.read_starts[request] = self.checks.read_begun(node.core)
        self.transcript.add(node.core, "is asked for a read")
        node.core.read(request)

    def check_state_machine(self, index: int, state: bytes) -> None:
        """Check that all nodes have the same state at the same index."""
        assert self._states.setdefault(index, state) == state, f"state machines diverge at {index}"

    def collect(self) -> None:
        """Move the messages of all nodes into the network."""
        for node in list(self.nodes.values()):
            self.network += node.drain()
        self.history.check(node.core for node in self.nodes.values())

    def deliver(self, message: Message) -> None:
        """Deliver a message, and put the recipient's output on the network."""
        node = self.nodes.get(message.to)
        if node is not None:
            node.step(message)
            self.network += node.drain()
            self.history.check([node.core])

    def write(self) -> None:
        """Complete the current job on every disk."""
        for node in self.nodes.values():
            node.write()
        self.collect()

    def settle(self, reaches: Callable[[Message], bool] = lambda message: True) -> None:
        """Run disks and network until both are idle, delivering only the messages that `reaches` accepts."""
        self.collect()
        while self.network or any(node.is_busy for node in self.nodes.values()):
            self.write()
            batch, self.network = self.network, []
            for message in batch:
                if reaches(message):
                    self.deliver(message)

    def elect(self, number: int, reaches: Callable[[Message], bool] = lambda message: True) -> Node:
        """Elect this member, as if its election timeout had expired. The others forget their leader."""
        for node in self.nodes.values():
            if node is not self[number] and node.core.role is not Role.LEADER:
                node.core.leader = None
        self[number].core.campaign()
        self.settle(reaches)
        assert self[number].core.role is Role.LEADER
        return self[number]

    def tick(self, times: int = 1, only: Iterable[int] | None = None) -> None:
        """Tick all members, or only the given ones."""
        for _ in range(times):
            for node in list(self.nodes.values()) if only is None else [self[number] for number in only]:
                node.tick()
            self.collect()
