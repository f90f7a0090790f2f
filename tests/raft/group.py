"""A test harness for a group of Raft cores, whose disks and network the test controls.

`Node.check_sent` validates every outgoing message against the sender's disk. `Node.check` validates a leader's view of
its peers against their disks.
"""

from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Any

import attrs

from madkv.raft.bounds import DEFAULT_BOUNDS, ELECTION_TICKS, HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import Persist, RaftCore, Ready, ReleasedRead, Role
from madkv.raft.messages import (
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Message,
    PreVote,
    SnapshotChunk,
    SnapshotReply,
    Vote,
    VoteReply,
)
from tests.raft.transcript import begin
from tools.sim.invariants import CoreState, GroupHistory, check_state, check_step

CHUNK_BYTES = 16
"""A snapshot's data is a 32-byte digest of all applied entries, so it takes two chunks."""
BOUNDS = DEFAULT_BOUNDS
STREAM_TIMEOUT_TICKS = 4 * HEARTBEAT_TICKS
"""The leader aborts a snapshot transfer after this many ticks without progress."""


def member(number: int, disk: int = 0) -> Member:
    """Return replica `number` on its first disk, or on a later one."""
    return Member(number, bytes([number, disk]) * 8)


def members(*numbers: int) -> frozenset[Member]:
    """Return these replicas, each on its first disk."""
    return frozenset(member(number) for number in numbers)


def make_message(kind: type[Message], sender: int, to: int, **fields: Any) -> Message:
    """Return a message from one replica to another."""
    return kind(sender=member(sender), to=member(to), **fields)


def entry(index: int, term: int) -> Entry:
    """Return the entry that a leader of this term appends at this index."""
    return Entry(index, term, EntryKind.OPERATION, b"%d of term %d" % (index, term))


class Disk:
    """A replica's durable state, including the state machine at `snapshot_index`. Also the core's LogReader."""

    def __init__(self, configuration: Configuration) -> None:
        self.hard_state = HardState()
        self.log: list[Entry] = []
        self.snapshot_index = 0
        self.snapshot_term = 0
        self.base = configuration
        self.state = bytes(32)

    @property
    def last_index(self) -> int:
        """Return the index of the last entry."""
        return self.snapshot_index + len(self.log)

    def term_of(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is not in the log."""
        if index == self.snapshot_index:
            return self.snapshot_term
        at = index - self.snapshot_index - 1
        return self.log[at].term if 0 <= at < len(self.log) else None

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries up to and including the one that reaches `bytes_max`."""
        assert self.snapshot_index < first <= last <= self.last_index
        chosen: list[Entry] = []
        size = 0
        for entry in self.log[first - self.snapshot_index - 1 : last - self.snapshot_index]:
            chosen.append(entry)
            size += entry.size_bytes
            if size >= bytes_max:
                break
        return chosen

    def write(self, persist: Persist) -> None:
        """Apply a Persist to the disk."""
        if persist.hard_state is not None:
            self.hard_state = persist.hard_state
        if persist.entries:
            at = persist.entries[0].index - self.snapshot_index - 1
            assert at >= 0
            del self.log[at:]
            assert persist.entries[0].index == self.last_index + 1
            self.log += persist.entries

    def compact(self, index: int, state: bytes) -> None:
        """Take a snapshot at `index`, and delete the log up to it."""
        term = self.term_of(index)
        assert term is not None
        self.base = [each for at, each in self.configurations() if at <= index][-1]
        del self.log[: index - self.snapshot_index]
        self.snapshot_index, self.snapshot_term, self.state = index, term, state

    def install(self, chunk: SnapshotChunk, state: bytes) -> None:
        """Install a snapshot. Retain the later entries if the log contains its last entry (section 7)."""
        if self.term_of(chunk.last_index) == chunk.last_term:
            del self.log[: chunk.last_index - self.snapshot_index]
        else:
            self.log.clear()
        self.snapshot_index, self.snapshot_term = chunk.last_index, chunk.last_term
        self.base, self.state = chunk.configuration, state

    def configurations(self) -> list[tuple[int, Configuration]]:
        """Return (index, configuration) for the snapshot and for each configuration entry in the log."""
        in_log = [
            (entry.index, Configuration.decode(entry.payload))
            for entry in self.log
            if entry.kind is EntryKind.CONFIGURATION
        ]
        return [(self.snapshot_index, self.base), *in_log]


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

    def __init__(self, group: "Group", who: Member, disk: Disk) -> None:
        self.group = group
        self.disk = disk
        self.core = RaftCore(who, disk, disk.hard_state, disk.configurations(), disk.snapshot_index, group.draw, BOUNDS)
        self.state = disk.state
        self.states = {disk.snapshot_index: disk.state}
        self.writing: Persist | None = None
        self.applied: list[Entry] = []
        self.reads: list[ReleasedRead] = []
        self.refused: list[Any] = []
        self.streams: dict[Member, Stream] = {}
        self.staged = b""
        self.started = 0
        self.staging: tuple[int, int] = (0, 0)
        self.installing: SnapshotChunk | None = None
        self.is_installing = False
        self._seen = CoreState.of(self.core)

    def check(self) -> None:
        """Check the invariants, including those across steps, and a leader's view of its peers' disks."""
        core = self.core
        check_state(core)
        before, self._seen = self._seen, check_step(self._seen, core)
        if core.role is Role.LEADER:
            on_disk = {who: self.matched_on_disk(node) for who, node in self.group.nodes.items()}
            for who, progress in core.progress.items():
                peer = self.group.nodes.get(who)
                if peer is not None and peer.core.term == core.term:
                    assert progress.match_index <= on_disk[who], f"{core.member} overestimates the match index of {who}"
            if core.commit_index > before.commit_index and before.role is Role.LEADER:
                assert core.log.term_of(core.commit_index) == core.term, "an entry of an old term committed by counting"
                holders = [who for who, index in on_disk.items() if index >= core.commit_index]
                assert core.configuration.is_quorum(holders), "committed without a majority of disks"
        self.group.commit_index_max = max(self.group.commit_index_max, core.commit_index)

    def matched_on_disk(self, peer: "Node") -> int:
        """Return the index up to which a peer's disk matches this leader's log. A snapshot always matches."""
        disk, log = peer.disk, self.core.log
        index = min(disk.last_index, log.last_index)
        while index > disk.snapshot_index:
            # Entries that the leader has compacted were committed.
            term = log.term_of(index) if index >= log.first_index else self.group.history.committed[index].term
            if disk.term_of(index) == term:
                break
            index -= 1
        return max(index, disk.snapshot_index)

    def check_sent(self, message: Message) -> None:
        """Check Figure 2: a message must not depend on state that is not on the sender's disk."""
        disk = self.disk
        assert message.term <= disk.hard_state.term, f"{message} before its term is on disk"
        if isinstance(message, VoteReply) and message.granted and message.term == disk.hard_state.term:
            assert disk.hard_state.voted_for == message.to, f"{message} before the vote is on disk"
        if isinstance(message, AppendReply) and message.term == disk.hard_state.term:
            assert message.match_index <= disk.last_index, f"{message} before the entries are on disk"

    def drain(self) -> list[Message]:
        """Handle all pending Readys and return their messages. A Persist stays in progress until `write`."""
        sent: list[Message] = []
        while ready := self.core.ready():
            self.take(ready, sent)
            self.check()
        for message in sent:
            self.group.transcript.add(self.core, message)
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
            newest = self.group.read_floors.get(read.request, 0)
            assert read.index >= newest, f"a stale read: {read}, but {newest} was committed before"
        self.reads += ready.reads
        self.refused += ready.refused_reads
        for to in ready.snapshots_wanted:
            disk = self.disk
            self.started += 1
            self.streams[to] = Stream(self.started, disk.snapshot_index, disk.snapshot_term, disk.base, disk.state)
            self.core.leading.snapshot_started(to, disk.snapshot_index)
            sent.append(self.chunk(to))
        for chunk in ready.chunks:
            self.stage(chunk)

    def step(self, message: Message) -> None:
        """Handle a message like the driver: step the core, and pass snapshot replies to their stream."""
        self.core.step(message)
        self.group.transcript.add(self.core, message)
        self.check()
        if isinstance(message, SnapshotReply) and message.term == self.core.term and message.sender in self.streams:
            stream = self.streams[message.sender]
            if stream.number == message.stream and stream.offset < message.offset < len(stream.state):
                stream.offset, stream.silent_ticks = message.offset, 0
                self.group.network.append(self.chunk(message.sender))

    def tick(self) -> None:
        """Advance by one tick. Retransmit unacknowledged snapshot chunks, and eventually abort their stream."""
        self.core.tick()
        self.check()
        for to, stream in list(self.streams.items()):
            progress = self.core.progress.get(to)
            if progress is None or progress.snapshot_index != stream.last_index:
                del self.streams[to]
                continue
            stream.silent_ticks += 1
            if stream.silent_ticks >= STREAM_TIMEOUT_TICKS:
                del self.streams[to]
                self.core.leading.snapshot_aborted(to)
            elif stream.silent_ticks % HEARTBEAT_TICKS == 0:
                self.group.network.append(self.chunk(to))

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
            self.group.transcript.add(self.core, "its disk has written")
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


class Group:
    """A group of replicas numbered 1 to n. Messages stay in `network` until a test delivers or drops them."""

    def __init__(
        self,
        size: int,
        draw: Callable[[int], int] = lambda n: 0,
        learners: Iterable[int] = (),
        absent: Iterable[int] = (),
    ) -> None:
        everyone = [member(number) for number in range(1, size + 1)]
        learning, unlisted = members(*learners), members(*absent)
        self.configuration = Configuration(frozenset(everyone) - learning - unlisted, learning)
        self.history = GroupHistory()
        self.transcript = begin()
        self.draw = draw
        self.network: list[Message] = []
        self.nodes: dict[Member, Node] = {}
        self.commit_index_max = 0
        self.read_floors: dict[Any, int] = {}
        self._states: dict[int, bytes] = {}
        for who in everyone:
            self.add(who)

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

    def load(self, number: int, terms: Iterable[int], term: int = 0, voted_for: Member | None = None) -> Node:
        """Start a node with a log whose entries have these terms, as in the figures of the paper."""
        disk = self[number].disk
        disk.log = [entry(index, each) for index, each in enumerate(terms, 1)]
        disk.hard_state = HardState(max([term, *(each.term for each in disk.log)]), voted_for)
        return self.restart(number)

    def read(self, number: int, request: Any) -> None:
        """Start a read on a node. Its result must reflect everything that is committed now."""
        self.read_floors[request] = self.commit_index_max
        self[number].core.read(request)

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

    def run(self, times: int, reaches: Callable[[Message], bool] = lambda message: True) -> None:
        """Tick all members, and after each tick deliver the messages that `reaches` accepts."""
        for _ in range(times):
            self.tick()
            self.settle(reaches)

    def sent(self, kind: type[Message], to: int | None = None) -> list[Any]:
        """Return the in-flight messages of one kind, optionally filtered by recipient."""
        return [
            message
            for message in self.network
            if isinstance(message, kind) and (to is None or message.to.replica == to)
        ]


def without(*isolated: int) -> Callable[[Message], bool]:
    """Return a `reaches` predicate that isolates these members."""
    return lambda message: message.sender.replica not in isolated and message.to.replica not in isolated


ELECTION = 2 * ELECTION_TICKS
"""Enough ticks for every election timeout to expire."""


def vote(sender: int, to: int, term: int, last_index: int = 0, last_term: int = 0, transfer: bool = False) -> Message:
    return make_message(Vote, sender, to, term=term, last_index=last_index, last_term=last_term, transfer=transfer)


def pre_vote(sender: int, to: int, term: int, last_index: int = 0, last_term: int = 0) -> Message:
    return make_message(
        PreVote, sender, to, term=term, campaign_term=term + 1, last_index=last_index, last_term=last_term
    )
