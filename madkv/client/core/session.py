"""The client's side of exactly-once calls: which calls wait for an answer, and what to do if an answer was lost.

Pure, and shared by all clients: no I/O, clock or random numbers. It has few imports, because the line client loads it
when it starts.

**Retries.** A write keeps its sequence number through all retries. The floor is the lowest number whose answer is
outstanding. If the server does not know the session, it has not executed this attempt. But it may have executed an
earlier attempt whose answer was lost. The client can no longer find that out, so the outcome of the call is unknown. If
no earlier attempt can have been executed, the client makes the call in a new session. If an in-memory server restarts,
it is empty and has a new boot id, and the client makes all outstanding calls again.

**Clusters.** There is one Session for each partition. All replicas of a partition know the same sessions. If a group
answers that it no longer owns the key of a call, it has not executed this attempt. If no earlier attempt can have been
executed, the client makes a new call at the group that owns the key. Otherwise the call could take effect twice, and
the first group no longer answers for the key: the outcome is unknown.

**Copies.** The memory of a client can be copied without a fork, for example by resuming one process image several
times. Two copies must not share a session, or each would get the answers that were recorded for the other. A copy has
lost all its connections. So if a client has to connect to a group again, and has no other connection to it, it
continues there with a new client id and a new session. Only calls that may have been executed already keep the old
session until they have their answers. The old session stays open on the server, because another copy may use it. The
exception is a session in which the caller gave up a write: the client closes it before it opens the next one, so that
this write cannot take effect after later ones.
"""

from collections import OrderedDict

from madkv.errors import MadKVError, OutcomeUnknown
from madkv.limits import SESSION_CALLS_MAX

_UNKNOWN = "the session ended while the answer to this call was outstanding: the call may or may not have taken effect"

_MOVED = (
    "the key moved to another partition while the answer to this call was outstanding: "
    "the call may or may not have taken effect"
)


class Call:
    """A write that waits for its answer."""

    __slots__ = ("reserved_in", "sent_in", "sequence", "uncertain")

    def __init__(self) -> None:
        self.sequence = 0
        self.reserved_in: int | None = None
        """The incarnation of the session in which the call must be sent, because servers know it by its number there.
        None if it may be sent in another one."""
        self.sent_in: int | None = None
        """The incarnation of the session in which an unanswered attempt may have been executed; None if none may."""
        self.uncertain = False
        """Whether an attempt before the current one may have been executed."""


class Session:
    """The calls of one client, and the server-side session in which they are made."""

    def __init__(self) -> None:
        self.client_id = b""
        """The client id with which to open the session. See `connected`."""
        self.index: int | None = None
        """The index of the open session; None if there is none."""
        self.to_close: int | None = None
        """The index of an earlier session in which a write was given up. Close it, then set this to None, before you
        open the next session."""
        self.boot: bytes | None = None
        """The boot id of the last server; None before the first connection."""
        self._incarnation = 0  # counts the sessions, because their indexes may repeat after a restart of the server
        self._next_sequence = 1
        self._waiting: OrderedDict[int, Call] = OrderedDict()  # by sequence number; finds the first key in O(1)
        self._next_client_id: bytes | None = None  # replaces `client_id` when no call needs the current session
        self._is_one_given_up = False  # whether a write of the current session ended without its answer

    def rebuilt(self) -> "Session":
        """Return a Session that continues after an exception at any line. It closes this one before it begins."""
        new = Session()
        new.boot = self.boot
        new.to_close = self.to_close if self.index is None else self.index
        return new

    @property
    def floor(self) -> int:
        """The lowest sequence number whose answer is outstanding."""
        return next(iter(self._waiting), self._next_sequence)

    @property
    def full(self) -> bool:
        """Whether a further call must wait until other calls have their answers.

        The session is also full while the client waits to continue with its next client id. Copies of the client would
        otherwise give their next calls the same number in the same session.
        """
        return self._next_client_id is not None or self._next_sequence - self.floor >= SESSION_CALLS_MAX

    @property
    def is_free(self) -> bool:
        """Whether a session is open, and no call waits in it."""
        return self.index is not None and not self._waiting and self._next_client_id is None

    @property
    def oldest(self) -> Call | None:
        """The waiting call with the lowest sequence number."""
        return next(iter(self._waiting.values()), None)

    @property
    def waiting(self) -> list[Call]:
        """The calls that wait for their answers and have a number, the oldest first."""
        return list(self._waiting.values())

    def begin(self) -> Call:
        """Return a new call with the next sequence number."""
        call = Call()
        self.add(call)
        return call

    def add(self, call: Call) -> None:
        """Give a call the next sequence number."""
        assert not self.full
        call.sequence = sequence = self._next_sequence
        self._next_sequence = sequence + 1
        self._waiting[sequence] = call

    def next_fast_sequence(self) -> int:
        """Return the next sequence number, for a call that is sent at once while no other waits.

        If its answer does not come at once, call `adopt_fast`.
        """
        sequence = self._next_sequence
        self._next_sequence = sequence + 1
        return sequence

    def adopt_fast(self, call: Call) -> None:
        """Add a call that was sent with the last number of `next_fast_sequence`."""
        call.sequence = self._next_sequence - 1
        self._waiting[call.sequence] = call
        self.sending(call)

    def reserve(self, call: Call) -> int | None:
        """Let a call with a number be valid in this session alone. Return the session's index; None if it has none."""
        call.reserved_in = self._incarnation
        return self.index

    def is_void(self, call: Call) -> bool:
        """Return whether a call has lost its reserved number, and was certainly not executed. Then do not send it."""
        is_lost = not call.sequence or call.reserved_in != self._incarnation
        return call.reserved_in is not None and call.sent_in is None and is_lost

    def answered(self, call: Call) -> None:
        """Note that the answer to the call has arrived. Call `end` afterwards."""
        call.sent_in = None

    def finish(self, call: Call) -> None:
        """Forget a call. If it was sent and not `answered`, its caller has given it up."""
        if call.sent_in == self._incarnation:  # do this first: Ctrl-C may interrupt at any point
            self._is_one_given_up = True
        if call.sequence:
            del self._waiting[call.sequence]
        self._use_next_client_id()

    def release_numbers(self) -> None:
        """Take back the numbers of all calls that were certainly not executed, so that they do not hold the floor.

        `add` such a call again before it is sent. Its `sequence` is 0 until then.
        """
        for sequence, call in list(self._waiting.items()):
            if call.sent_in is None:
                del self._waiting[sequence]
                call.sequence = 0
        self._use_next_client_id()

    def connected(self, boot: bytes, client_id: bytes | None = None) -> None:
        """Note a new connection. `boot` is the server's boot id, which is empty if sessions survive its restart.

        `client_id` is a new random id with which the client continues. Omit it if the client has another unbroken
        connection to the group.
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
        """Note that the server opened a session for this client id."""
        self.index = index

    def sending(self, call: Call) -> None:
        """Note that the call is about to be sent in the open session.

        Raises OutcomeUnknown if an attempt in an earlier session may have been executed.
        """
        if call.sent_in is not None and call.sent_in != self._incarnation:
            raise OutcomeUnknown(_UNKNOWN)
        call.uncertain = call.sent_in is not None
        call.sent_in = self._incarnation

    def not_executed(self, call: Call) -> None:
        """Note that the server refused the current attempt."""
        if not call.uncertain:
            call.sent_in = None

    def lost(self, call: Call, index: int | None) -> None:
        """Note that the server refused the current attempt because it does not know session `index`.

        Raises OutcomeUnknown if an earlier attempt may have been executed.
        """
        if self.index == index:
            self._reset()
        if call.uncertain:
            raise OutcomeUnknown(_UNKNOWN)
        call.sent_in = None

    def moved(self, call: Call) -> None:
        """Note that the group refused the current attempt (`not_executed`) because it no longer owns the call's key.

        Raises OutcomeUnknown if an earlier attempt may have been executed. Otherwise the client may make the call at
        another group.
        """
        if call.sent_in is not None:
            raise OutcomeUnknown(_MOVED)

    def refused(self, call: Call, why: MadKVError) -> None:
        """Note that no server accepts the call, for example because a server of another cluster has the address now.

        Raises OutcomeUnknown if an earlier attempt may have been executed.
        """
        if call.sent_in is not None:
            raise OutcomeUnknown(f"{why}; an earlier attempt of this call may have taken effect") from None

    def _use_next_client_id(self) -> None:
        """Start a new session with the next client id, unless a call can get its answer only in the current one."""
        if self._next_client_id is None or any(call.sent_in == self._incarnation for call in self._waiting.values()):
            return
        if self._is_one_given_up and self.index is not None:
            self.to_close = self.index
        self._reset()

    def _reset(self) -> None:
        self.index = None
        self._incarnation += 1
        self._is_one_given_up = False
        if self._next_client_id is not None:  # do this last: after an earlier Ctrl-C, `_use_next_client_id` runs again
            self.client_id, self._next_client_id = self._next_client_id, None
