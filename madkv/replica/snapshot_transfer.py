"""Snapshot transfer (InstallSnapshot, section 7): the leader's outgoing streams, and the follower's receive buffer.

Each stream has one chunk in flight. The leader retransmits it with exponential back-off until the peer requests the
next one. If the peer stays silent, the leader aborts the stream, and starts over with a newer snapshot when the peer
returns. disk_work.py stages and installs the received chunks.
"""

from collections.abc import Callable, Sequence

import attrs

from madkv.errors import Busy
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Message, SnapshotChunk, SnapshotReply
from madkv.raft.progress import Flow
from madkv.replica.events import Events
from madkv.replica.interfaces import Storage
from madkv.replica.space import Space
from madkv.storage.snapshot import SnapshotHead, SnapshotReader
from madkv.wire.features import DISK_SPACE_LEVEL

RESEND_TICKS, FIRST_RESEND_TICKS_MAX = 4, 50
"""A chunk is retransmitted after twice the time that its predecessor took, within these bounds, and then at doubling
intervals. On a slow link, a fixed timeout would send every chunk several times.
"""
SILENT_TICKS_MAX = 100
"""A stream is aborted after this many ticks without progress or any other message: the receiver is presumed dead."""
NO_PROGRESS_TICKS_MAX = 10_000
"""A stream is aborted after this many ticks without progress (ten minutes), even if the receiver is responsive. The
receiver's disk is then presumed hung, and the read transaction held open here is growing stale.
"""
UNANSWERED_ENTRIES_MAX = 1000
"""Below format level 5, a stream is given up if its peer has stopped replying and the leader has appended this many
entries since. While the stream pins the store's pages, that many commits grow the file by about 20 MiB.
"""
DECLINED_TICKS = 100
"""How long to wait before offering another snapshot to a peer that had no room for one, or for which no reader slot
was free.
"""


@attrs.define
class _Stream:
    number: int
    reader: SnapshotReader
    size_bytes: int
    unpin: Callable[[], object]
    answered_index: int
    """The leader's last index at the peer's last reply to this stream, even to a retransmission."""
    no_progress_ticks: int = 0
    """Ticks since the current chunk was first sent."""
    unanswered_ticks: int = 0
    """Ticks since that reply."""
    resend_at: int = RESEND_TICKS


@attrs.define(eq=False, slots=False, kw_only=True)
class SnapshotStreams:
    """A leader's outgoing streams. Each holds a read transaction open, so none may last forever."""

    _core: RaftCore
    _storage: Storage
    _space: Space
    _chunk_bytes: int
    _send: Callable[[Sequence[Message]], None]
    _events: Events

    def __attrs_post_init__(self) -> None:
        self._streams: dict[Member, _Stream] = {}
        self._declined: dict[Member, int] = {}  # the tick of the next offer
        self.started = self.completed = self.given_up = self.sent_bytes = 0
        """Counters: streams started, completed and aborted, and bytes sent including retransmissions."""

    def __len__(self) -> int:
        return len(self._streams)

    @property
    def oldest_index(self) -> int | None:
        """Last index of the oldest snapshot in transfer, or None. Its receiver will need the entries after it."""
        return min((stream.reader.head.last_index for stream in self._streams.values()), default=None)

    @property
    def counted(self) -> dict[str, int]:
        """The counters, under their names in the metrics."""
        return {
            "snapshots_under_way": len(self),
            "snapshots_begun": self.started,
            "snapshots_sent": self.completed,
            "snapshots_given_up": self.given_up,
            "snapshot_bytes_sent": self.sent_bytes,
        }

    def start(self, to: Member) -> None:
        """Start streaming the current state to a peer, or try again later if no reader slot is free."""
        self._close(to)
        try:
            reader = self._storage.open_snapshot(self._chunk_bytes)
        except Busy:
            self._declined[to] = self._core.ticks + DECLINED_TICKS
            return
        self.started += 1
        self._declined.pop(to, None)
        size_bytes = self._storage.data_bytes if reader.head.level >= DISK_SPACE_LEVEL else 0
        stream = _Stream(
            self.started, reader, size_bytes, self._space.pin(lambda: self._abort(to)), self._core.log.last_index
        )
        self._streams[to] = stream
        self._events.add("snapshot begun", peer=to.replica, index=stream.reader.head.last_index)
        if self._core.leading is not None:
            self._core.leading.snapshot_started(to, stream.reader.head.last_index)
        self._send_chunk(to, stream)

    def replied(self, message: SnapshotReply) -> None:
        """Send the next chunk if the peer has staged the current one."""
        stream = self._streams.get(message.sender)
        if stream is None or not self._is_wanted(message.sender, stream) or message.term != self._core.term:
            return
        if message.stream != stream.number:
            return
        reader, stream.unanswered_ticks, stream.answered_index = stream.reader, 0, self._core.log.last_index
        if message.offset == reader.offset + len(reader.chunk) and not reader.done:
            reader.next()
            stream.resend_at = max(RESEND_TICKS, min(2 * stream.no_progress_ticks, FIRST_RESEND_TICKS_MAX))
            stream.no_progress_ticks = 0
            self._send_chunk(message.sender, stream)
        elif message.offset == 0 and reader.offset:
            self._abort(message.sender)  # The peer has lost its staged chunks, and the reader cannot rewind.

    def declined(self, by: Member) -> None:
        """Close the stream to a peer that has no room for it, so that it pins no pages here."""
        if by in self._streams:
            self.given_up += 1
            self._events.add("snapshot given up", peer=by.replica)
            self._close(by)
            self._declined[by] = self._core.ticks + DECLINED_TICKS

    def tick(self) -> None:
        """Retransmit overdue chunks, and close streams that are stuck or no longer needed."""
        for to in [to for to, tick in self._declined.items() if tick <= self._core.ticks]:
            del self._declined[to]
            if self._core.leading is not None:
                self._core.leading.snapshot_aborted(to)
        for to, stream in list(self._streams.items()):
            if not self._is_wanted(to, stream):
                self._retire(to, stream)
                continue
            stream.no_progress_ticks += 1
            stream.unanswered_ticks += 1
            # A responsive peer may be slow to acknowledge a chunk: the last one triggers the installation.
            silent_ticks = self._core.ticks - self._core.progress[to].heard_tick
            if (
                min(stream.no_progress_ticks, silent_ticks) >= SILENT_TICKS_MAX
                or stream.no_progress_ticks >= NO_PROGRESS_TICKS_MAX
            ):
                self._abort(to)
            elif stream.unanswered_ticks >= SILENT_TICKS_MAX and self._is_costly_to_wait(stream):
                self.declined(to)
            elif stream.no_progress_ticks >= stream.resend_at:
                stream.resend_at *= 2
                self._send_chunk(to, stream)

    def abort_before(self, index: int) -> None:
        """Abort streams whose snapshot precedes `index`: the entries that would follow it are being compacted."""
        for to, stream in list(self._streams.items()):
            if stream.reader.head.last_index < index:
                self._abort(to)

    def close(self) -> None:
        """Close all streams."""
        for to in list(self._streams):
            self._close(to)

    def _is_wanted(self, to: Member, stream: _Stream) -> bool:
        progress = self._core.progress.get(to) if self._core.role is Role.LEADER else None
        return (
            progress is not None
            and progress.flow is Flow.SNAPSHOT
            and progress.snapshot_index == stream.reader.head.last_index
        )

    def _is_costly_to_wait(self, stream: _Stream) -> bool:
        """Return whether to give up on a responsive peer that does not reply to a chunk.

        Below format level 5, a peer that has no room for a chunk ignores it. Waiting for such a peer is costly: the
        stream's read transaction pins pages, so every commit grows the file.
        """
        reader, entries = stream.reader, self._core.log.last_index - stream.answered_index
        may_have_declined = reader.head.level < DISK_SPACE_LEVEL and entries >= UNANSWERED_ENTRIES_MAX
        return (may_have_declined or self._space.is_pacing) and not reader.done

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
            size_bytes=stream.size_bytes,
        )
        self._send([chunk])
        self.sent_bytes += len(chunk.data)

    def _retire(self, to: Member, stream: _Stream) -> None:
        """Close a stream that is no longer needed.

        Usually the peer has installed the snapshot. Otherwise this replica has stepped down, or the peer was removed.
        """
        progress = self._core.progress.get(to)
        index = stream.reader.head.last_index
        if progress is not None and progress.match_index >= index:
            self.completed += 1
            self._events.add("snapshot sent", peer=to.replica, index=index)
        self._close(to)

    def _abort(self, to: Member) -> None:
        self.given_up += 1
        self._events.add("snapshot given up", peer=to.replica)
        if self._core.leading is not None:
            self._core.leading.snapshot_aborted(to)
        self._close(to)

    def _close(self, to: Member) -> None:
        stream = self._streams.pop(to, None)
        if stream is not None:
            stream.reader.close()
            stream.unpin()


def head_of(chunk: SnapshotChunk) -> SnapshotHead:
    """Return the header of the snapshot that a chunk belongs to."""
    stream = chunk.term, chunk.stream
    return SnapshotHead(chunk.last_index, chunk.last_term, chunk.configuration, stream, chunk.level)


class ChunkReceiver:
    """Buffers the chunk that is waiting to be written to a follower's disk. One slot suffices, since the leader sends
    one chunk at a time.
    """

    def __init__(self) -> None:
        self.waiting: SnapshotChunk | None = None
        self.received_bytes = 0
        self._newest = 0, 0  # (term, number) of the newest stream seen

    def add(self, chunk: SnapshotChunk) -> None:
        """Buffer a chunk, unless a newer stream or a later chunk has superseded it."""
        self.received_bytes += len(chunk.data)
        stream = chunk.term, chunk.stream
        waiting = self.waiting
        if stream < self._newest or (waiting is not None and stream == self._newest and chunk.offset < waiting.offset):
            return
        self._newest, self.waiting = stream, chunk

    def take(self) -> SnapshotChunk:
        """Remove and return the buffered chunk."""
        chunk, self.waiting = self.waiting, None
        assert chunk is not None
        return chunk

    def forget(self, last_index: int) -> None:
        """Discard the buffered chunk if an installed snapshot up to `last_index` makes it obsolete."""
        if self.waiting is not None and self.waiting.last_index <= last_index:
            self.waiting = None
