"""Client sessions for exactly-once writes: outstanding calls, and what to do when a response is lost.

Shared by all clients; no I/O, clock or randomness. Imports are kept light for the line client's start-up.

**Retries.** A write keeps its sequence number across retries, so the server can deduplicate it. The floor is the lowest
number still awaiting a response. A server that does not know the session has not executed this attempt, but it may have
executed an earlier one whose response was lost. The client can no longer find out, so the call's outcome is unknown. If
no earlier attempt can have been executed, the client resends the call in a new session. A restarted in-memory server is
empty and has a new boot id, so the client resends all outstanding calls.

**Clusters.** There is one Session per partition, known to all its replicas. A group that no longer owns a call's key
has not executed this attempt. If no earlier attempt can have been executed, the client issues a new call to the new
owner. Otherwise the write could be applied twice, and the old owner no longer serves the key: the outcome is unknown.

**Clones.** A client's memory can be cloned without a fork, for example by resuming one process image several times. Two
clones must not share a session, or each would receive the responses recorded for the other. A clone has lost all its
connections, so whenever a client reconnects to a group and has no other connection to it, it switches to a new client
id and session. Only calls that may already have been executed stay in the old session until they complete. The old
session is left open on the server, because another clone may be using it. The exception is a session with an abandoned
write: the client closes it before opening the next, so that the write cannot take effect after later ones.
"""

from collections import OrderedDict

from madkv.errors import MadKVError, OutcomeUnknown
from madkv.limits import SESSION_CALLS_MAX

_UNKNOWN = "the session expired before this call received its response: the call may or may not have taken effect"


class Call:
    """A write that awaits its response."""

    __slots__ = ("reserved_in", "sent_in", "sequence", "uncertain")

    def __init__(self) -> None:
        self.sequence = 0
        self.reserved_in: int | None = None
        """The session incarnation that this call is pinned to, or None if it may be sent in any.

        A call is pinned when servers identify it by its sequence number in that session.
        """
        self.sent_in: int | None = None
        """The session incarnation in which an unacknowledged attempt may have been executed; None if there is none."""
        self.uncertain = False
        """Whether an attempt before the current one may have been executed."""


class Session:
    """A client's outstanding calls to one group, and the server-side session that they belong to."""

    def __init__(self) -> None:
        self.client_id = b""
        """The client id with which to open the session. See `connected`."""
        self.index: int | None = None
        """The index of the open session; None if there is none."""
        self.to_close: int | None = None
        """The index of an earlier session that contains an abandoned write.

        The caller must close that session, and reset this attribute to None, before opening the next one.
        """
        self.boot: bytes | None = None
        """The boot id of the most recently connected server; None before the first connection."""
        self._incarnation = 0  # counts sessions, because indexes may repeat after a server restart
        self._next_sequence = 1
        # Keyed by sequence number, with O(1) access to the oldest
        self._waiting: OrderedDict[int, Call] = OrderedDict()
        self._next_client_id: bytes | None = None  # replaces `client_id` once no call needs this session
        self._has_abandoned_write = False  # in the current session

    @property
    def floor(self) -> int:
        """The lowest sequence number still awaiting a response."""
        return next(iter(self._waiting), self._next_sequence)

    @property
    def full(self) -> bool:
        """Whether a new call must wait for outstanding ones to complete.

        The session also counts as full while a switch of client id is pending. Otherwise clones of the client would use
        the same sequence number in the same session.
        """
        return self._next_client_id is not None or self._next_sequence - self.floor >= SESSION_CALLS_MAX

    @property
    def is_free(self) -> bool:
        """Whether a session is open and has no outstanding calls."""
        return self.index is not None and not self._waiting and self._next_client_id is None

    @property
    def oldest(self) -> Call | None:
        """The outstanding call with the lowest sequence number."""
        return next(iter(self._waiting.values()), None)

    @property
    def waiting(self) -> list[Call]:
        """The outstanding calls that have a sequence number, oldest first."""
        return list(self._waiting.values())

    def begin(self) -> Call:
        """Return a new call with the next sequence number."""
        call = Call()
        self.add(call)
        return call

    def add(self, call: Call) -> None:
        """Assign the next sequence number to a call."""
        assert not self.full
        call.sequence = sequence = self._next_sequence
        self._next_sequence = sequence + 1
        self._waiting[sequence] = call

    def next_fast_sequence(self) -> int:
        """Allocate a sequence number for a fast-path call, which is sent while no other is outstanding.

        If it does not complete on the fast path, call `adopt_fast`.
        """
        sequence = self._next_sequence
        self._next_sequence = sequence + 1
        return sequence

    def adopt_fast(self, call: Call) -> None:
        """Start tracking the call that was sent with the last `next_fast_sequence`."""
        call.sequence = self._next_sequence - 1
        self._waiting[call.sequence] = call
        self.sending(call)

    def reserve(self, call: Call) -> int | None:
        """Pin a numbered call to this session. Return the session's index, or None if it is not open."""
        call.reserved_in = self._incarnation
        return self.index

    def is_void(self, call: Call) -> bool:
        """Return whether a call has lost its reserved number without being executed. Such a call must not be sent."""
        is_lost = not call.sequence or call.reserved_in != self._incarnation
        return call.reserved_in is not None and call.sent_in is None and is_lost

    def answered(self, call: Call) -> None:
        """Record that the call's response has arrived. Call `finish` afterwards."""
        call.sent_in = None

    def finish(self, call: Call) -> None:
        """Stop tracking a call. A call that was sent but not `answered` counts as abandoned."""
        if call.sent_in == self._incarnation:  # do this first: Ctrl-C may interrupt at any point
            self._has_abandoned_write = True
        if call.sequence:
            del self._waiting[call.sequence]
        self._use_next_client_id()

    def release_numbers(self) -> None:
        """Release the sequence numbers of all calls known not to have executed, so that the floor can advance.

        Each such call has its `sequence` reset to 0, and must be passed to `add` again before it is sent.
        """
        for sequence, call in list(self._waiting.items()):
            if call.sent_in is None:
                del self._waiting[sequence]
                call.sequence = 0
        self._use_next_client_id()

    def connected(self, boot: bytes, client_id: bytes | None = None) -> None:
        """Record a new connection. `boot` is the server's boot id, which is empty if sessions survive restarts.

        `client_id` is a fresh random id to switch to. Omit it if the client has another intact connection to the group.
        """
        if self.boot is not None and boot != self.boot:
            self._reset()
            self.to_close = None
            for call in self._waiting.values():
                call.sent_in = None
        self.boot = boot
        if client_id is not None:
            self._next_client_id = client_id
            self._use_next_client_id()

    def opened(self, index: int) -> None:
        """Record that the server has opened a session for this client id."""
        self.index = index

    def sending(self, call: Call) -> None:
        """Record that the call is about to be sent in the open session.

        Raises OutcomeUnknown if an attempt in an earlier session may have been executed.
        """
        if call.sent_in is not None and call.sent_in != self._incarnation:
            raise OutcomeUnknown(_UNKNOWN)
        call.uncertain = call.sent_in is not None
        call.sent_in = self._incarnation

    def not_executed(self, call: Call, *, by_any_attempt: bool = False) -> None:
        """Record that the server refused the current attempt, or has ruled out all of them."""
        if by_any_attempt or not call.uncertain:
            call.sent_in = None

    def lost(self, call: Call, index: int | None) -> None:
        """Record that the server refused the current attempt because it does not know session `index`.

        Raises OutcomeUnknown if an earlier attempt may have been executed.
        """
        if self.index == index:
            self._reset()
        if call.uncertain:
            raise OutcomeUnknown(_UNKNOWN)
        call.sent_in = None

    def refused(self, call: Call, why: MadKVError) -> None:
        """Handle a call that no server accepts, for example because another cluster's server now has the address.

        Raises OutcomeUnknown if an earlier attempt may have been executed.
        """
        if call.sent_in is not None:
            raise OutcomeUnknown(f"{why}; an earlier attempt of this call may have taken effect") from None

    def _use_next_client_id(self) -> None:
        """Switch to the next client id and a new session, unless a call can complete only in the current one."""
        if self._next_client_id is None or any(call.sent_in == self._incarnation for call in self._waiting.values()):
            return
        if self._has_abandoned_write and self.index is not None:
            self.to_close = self.index
        self._reset()

    def _reset(self) -> None:
        self.index = None
        self._incarnation += 1
        self._has_abandoned_write = False
        # Do this last, so that `_use_next_client_id` runs again if Ctrl-C interrupts this method.
        if self._next_client_id is not None:
            self.client_id, self._next_client_id = self._next_client_id, None
