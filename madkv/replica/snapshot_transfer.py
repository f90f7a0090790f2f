"""Snapshots that are being transferred: a leader's streams to its peers, and the one that a follower receives.

One piece of a stream is on its way at a time. The leader repeats it at growing intervals until the peer asks for the
next one. If a peer is silent for long, the leader gives up the stream. When the peer is back, it gets a newer snapshot
from the beginning.
"""

from collections.abc import Callable, Sequence

import attrs

from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Message, SnapshotChunk, SnapshotReply
from madkv.raft.progress import Flow
from madkv.replica.events import Events
from madkv.storage.snapshot import SnapshotHead, SnapshotReader

RESEND_TICKS = 4
"""A piece is sent again after so many ticks without progress, and again each time that this number has doubled."""
SILENT_TICKS_MAX = 100
"""A stream ends after so many ticks without progress or any other message: its receiver seems to have failed."""
NO_PROGRESS_TICKS_MAX = 10_000
"""A stream ends after so many ticks without progress (ten minutes), even if the receiver sends other messages. Its disk
hangs, and the state that is kept open here gets old."""


@attrs.define
class _Stream:
    number: int
    reader: SnapshotReader
    still_ticks: int = 0
    """Ticks since the current piece was first sent."""
    resend_at: int = RESEND_TICKS


@attrs.define(eq=False, slots=False)
class SnapshotStreams:
    """All streams of one leader. Each keeps a state of the store open, so none may last for ever."""

    _core: RaftCore
    _open_snapshot: Callable[[], SnapshotReader]
    _send: Callable[[Sequence[Message]], None]
    _events: Events

    def __attrs_post_init__(self) -> None:
        self._streams: dict[Member, _Stream] = {}
        self.started = self.completed = self.given_up = self.sent_bytes = 0
        """The number of streams, how many of them the peer received completely, how many were given up, and the bytes
        sent, including repetitions."""

    def __len__(self) -> int:
        return len(self._streams)

    @property
    def oldest_index(self) -> int | None:
        """The last entry of the oldest snapshot, whose receiver will need the log after it. None without streams."""
        return min((stream.reader.head.last_index for stream in self._streams.values()), default=None)

    def start(self, to: Member) -> None:
        """Begin to stream the current state to a peer."""
        self._end(to)
        self.started += 1
        stream = _Stream(self.started, self._open_snapshot())
        self._streams[to] = stream
        self._events.add("snapshot begun", peer=to.replica, index=stream.reader.head.last_index)
        if self._core.leading is not None:
            self._core.leading.snapshot_started(to, stream.reader.head.last_index)
        self._send_chunk(to, stream)

    def replied(self, message: SnapshotReply) -> None:
        """Send the next piece if the peer has staged the current one."""
        stream = self._streams.get(message.sender)
        if stream is None or not self._is_wanted(message.sender, stream) or message.term != self._core.term:
            return
        if message.stream != stream.number:
            return
        reader = stream.reader
        if message.offset == reader.offset + len(reader.chunk) and not reader.done:
            reader.next()
            stream.still_ticks, stream.resend_at = 0, RESEND_TICKS
            self._send_chunk(message.sender, stream)
        elif message.offset == 0 and reader.offset:
            self._give_up(message.sender)  # The peer has lost its earlier pieces, and the reader cannot go back.

    def tick(self) -> None:
        """Repeat pieces that may be lost, and end streams that are not needed any more."""
        for to, stream in list(self._streams.items()):
            if not self._is_wanted(to, stream):
                self._no_more_wanted(to, stream)
                continue
            stream.still_ticks += 1
            # A peer that answers may need long for a piece: on the last one it installs the whole snapshot.
            silent_ticks = self._core.ticks - self._core.progress[to].heard_tick
            if min(stream.still_ticks, silent_ticks) >= SILENT_TICKS_MAX or stream.still_ticks >= NO_PROGRESS_TICKS_MAX:
                self._give_up(to)
            elif stream.still_ticks >= stream.resend_at:
                stream.resend_at *= 2
                self._send_chunk(to, stream)

    def abort_before(self, index: int) -> None:
        """End streams whose snapshot ends before `index`, since the log that their receivers need next is being cut."""
        for to, stream in list(self._streams.items()):
            if stream.reader.head.last_index < index:
                self._give_up(to)

    def close(self) -> None:
        """End all streams."""
        for to in list(self._streams):
            self._end(to)

    def _is_wanted(self, to: Member, stream: _Stream) -> bool:
        progress = self._core.progress.get(to) if self._core.role is Role.LEADER else None
        return (
            progress is not None
            and progress.flow is Flow.SNAPSHOT
            and progress.snapshot_index == stream.reader.head.last_index
        )

    def _send_chunk(self, to: Member, stream: _Stream) -> None:
        core, reader, head = self._core, stream.reader, stream.reader.head
        chunk = SnapshotChunk(
            sender=core.member,
            to=to,
            term=core.term,
            stream=stream.number,
            last_index=head.last_index,
            last_term=head.last_term,
            configuration=head.configuration,
            offset=reader.offset,
            data=reader.chunk,
            done=reader.done,
            level=head.level,
        )
        self._send([chunk])
        self.sent_bytes += len(chunk.data)

    def _no_more_wanted(self, to: Member, stream: _Stream) -> None:
        """End a stream that the peer no longer needs.

        Usually the peer has the snapshot. Otherwise this replica no longer leads, or the peer is no longer a member.
        """
        progress = self._core.progress.get(to)
        index = stream.reader.head.last_index
        if progress is not None and progress.match_index >= index:
            self.completed += 1
            self._events.add("snapshot sent", peer=to.replica, index=index)
        self._end(to)

    def _give_up(self, to: Member) -> None:
        self.given_up += 1
        self._events.add("snapshot given up", peer=to.replica)
        if self._core.leading is not None:
            self._core.leading.snapshot_aborted(to)
        self._end(to)

    def _end(self, to: Member) -> None:
        stream = self._streams.pop(to, None)
        if stream is not None:
            stream.reader.close()


def head_of(chunk: SnapshotChunk) -> SnapshotHead:
    """Return the head of the snapshot that a piece belongs to."""
    stream = chunk.term, chunk.stream
    return SnapshotHead(chunk.last_index, chunk.last_term, chunk.configuration, stream, chunk.level)


class ChunkReceiver:
    """The piece that waits for a follower's disk. One is enough, since the leader sends one at a time."""

    def __init__(self) -> None:
        self.waiting: SnapshotChunk | None = None
        self.received_bytes = 0
        self._newest = 0, 0  # (term, number) of the newest stream so far

    def add(self, chunk: SnapshotChunk) -> None:
        """Keep a piece, unless a newer stream or a later piece has already arrived."""
        self.received_bytes += len(chunk.data)
        stream = chunk.term, chunk.stream
        waiting = self.waiting
        if stream < self._newest or (waiting is not None and stream == self._newest and chunk.offset < waiting.offset):
            return
        self._newest, self.waiting = stream, chunk

    def take(self) -> SnapshotChunk:
        """Remove and return the piece that waits."""
        chunk, self.waiting = self.waiting, None
        assert chunk is not None
        return chunk

    def forget(self, last_index: int) -> None:
        """Drop the piece if its snapshot ends at `last_index` or before, since this replica now has all of that."""
        if self.waiting is not None and self.waiting.last_index <= last_index:
            self.waiting = None
