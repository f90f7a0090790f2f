"""What a replica has in every role: term and vote, log, commit index, members and outgoing messages."""

from collections.abc import Callable, Sequence
from typing import Concatenate, ParamSpec

from madkv.raft.bounds import SLOW_TICKS_MAX, Bounds
from madkv.raft.configuration import Configuration, Member
from madkv.raft.log import LogReader, RaftLog
from madkv.raft.messages import Entry, EntryKind, HardState, Message

P = ParamSpec("P")
Kind = Callable[Concatenate[Member, Member, int, P], Message]
"""A class of messages. The first attributes of each are its sender, its addressee and the term."""


class ReplicaState:
    """The state that every role reads and changes.

    `hard_state` changes only through `set_hard_state`. `commit_index` rises through `commit_to` and installed
    snapshots, and never decreases. `configuration` is the latest one in the log, whether or not it is committed
    (dissertation, section 4.1).
    """

    def __init__(
        self,
        member: Member,
        reader: LogReader,
        hard_state: HardState,
        configurations: Sequence[tuple[int, Configuration]],
        applied_index: int,
        bounds: Bounds,
    ) -> None:
        self.member = member
        self.log = RaftLog(reader)
        self.hard_state = hard_state
        self.term = hard_state.term
        """The current term."""
        self.commit_index = max(applied_index, reader.snapshot_index)
        assert self.commit_index <= self.log.last_index, "the log does not contain all applied entries"
        self.applied_index = self.commit_index
        """The last entry that was handed out to be applied."""
        self.configurations = list(configurations)
        """Indexes and configurations: first the one in force at the snapshot or at the start, then those in the log."""
        self.note_configuration()
        self.bounds = bounds
        self.ticks = 0
        """Ticks since the start."""
        self.elapsed = 0
        """Ticks since it heard a leader or gave its vote. For a leader: since it last checked for a majority."""
        self.stalled_ticks = 0
        """Ticks since the disk last completed something, while it has work."""
        self._peers_done_tick = 0  # when the others should have written what this disk has written
        # Outgoing messages.
        self.saved_hard_state = hard_state
        self.outbox: list[Message] = []
        """Messages that leave with the next Ready."""
        self.held: list[Message] = []
        """Messages that wait until the next persist is taken, and then until it is done."""

    # --- The disk ---------------------------------------------------------------------------------------------------

    def note_disk_progress(self) -> None:
        """Note that the disk has completed something. The driver also calls this after work that the core ignores."""
        self._peers_done_tick = max(self._peers_done_tick, self.ticks + min(self.stalled_ticks, SLOW_TICKS_MAX))
        self.stalled_ticks = 0

    @property
    def peers_may_be_writing(self) -> bool:
        """Whether peers may be silent because they write what this disk is writing, or has just written.

        All disks get a batch at about the same time, and may be equally slow. They may take twice as long as this one.
        """
        return 0 < self.stalled_ticks <= SLOW_TICKS_MAX or self.ticks < self._peers_done_tick

    # --- Term and vote ----------------------------------------------------------------------------------------------

    def set_hard_state(self, hard_state: HardState) -> None:
        """Vote, or adopt a newer term."""
        before = self.hard_state
        assert hard_state.term >= before.term
        assert hard_state.term > before.term or before.voted_for in (None, hard_state.voted_for), "one vote a term"
        self.hard_state = hard_state
        self.term = hard_state.term

    # --- Log and members --------------------------------------------------------------------------------------------

    @property
    def last_configuration_index(self) -> int:
        """The index of the latest configuration in the log, or where the log begins."""
        return self.configurations[-1][0]

    def append(self, entry: Entry) -> None:
        """Add an entry to the log, and adopt the configuration if it has one. A leader must then update its peers."""
        self.log.append(entry)
        if entry.kind is EntryKind.CONFIGURATION:
            self.configurations.append((entry.index, Configuration.decode(entry.payload)))
            self.note_configuration()

    def append_own(self, kind: EntryKind, payload: bytes = b"") -> int:
        """As the leader, add an entry of the current term. Return its index."""
        entry = Entry(self.log.last_index + 1, self.term, kind, payload)
        self.append(entry)
        return entry.index

    def truncate(self, first: int) -> None:
        """Remove the entries from `first` on, which come from another leader."""
        assert first > self.commit_index, "a committed entry would be lost"
        self.log.truncate(first)
        while self.configurations[-1][0] >= first:
            self.configurations.pop()
        self.note_configuration()

    def note_configuration(self) -> None:
        """Adopt the latest of `configurations`. Call this after each change of them."""
        self.configuration = self.configurations[-1][1]
        """The latest configuration in the log."""
        self.is_voter = self.member in self.configuration.voters
        """Whether this member, with this disk, has a vote."""

    def commit_to(self, index: int) -> None:
        """Note that everything up to `index` is committed. Do nothing if that is known."""
        if index > self.commit_index:
            assert index <= self.log.last_index
            self.commit_index = index

    # --- Messages ---------------------------------------------------------------------------------------------------

    def send(self, kind: Kind[P], to: Member, *values: P.args, **named: P.kwargs) -> None:
        """Send a message when everything that this replica has recorded so far is on disk."""
        self.held.append(kind(self.member, to, self.term, *values, **named))

    def send_now(self, kind: Kind[P], to: Member, *values: P.args, **named: P.kwargs) -> None:
        """Send a message as soon as term and vote are on disk.

        This is for the messages of a leader, and for those that promise nothing.
        """
        message = kind(self.member, to, self.term, *values, **named)
        if self.hard_state == self.saved_hard_state:
            self.outbox.append(message)
            return
        # While a disk hangs, peers repeat their questions. The latest answer to each is enough.
        for at, other in enumerate(self.held):
            if type(other) is type(message) and other.to == message.to and other.term == message.term:
                del self.held[at]
                break
        self.held.append(message)
