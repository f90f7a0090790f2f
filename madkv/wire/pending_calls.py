"""The calling side of a connection: the calls that wait for their answers, and how long they may wait. Pure.

A client gives up a silent server, but not a slow one. The time counts from when a call should have reached the server,
even over the slowest link, and starts again whenever any data arrives.
"""

from functools import partial

from madkv.errors import ProtocolError
from madkv.limits import BOX_BYTES_MAX, SLOWEST_BYTES_PER_SECOND, WATCH_SECONDS_MAX
from madkv.wire import codec
from madkv.wire.boxes import ANSWER, ERROR, Box, Rest, parse_boxes

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
    from collections.abc import Callable
    from typing import Any

    Answered = Callable[[Box | Exception], None]
    """Gets the answer to a call, which can contain an error, or the reason why there is none."""


class Caller:
    """A connection to a node. Any number of calls can wait for their answers on it.

    Subclasses send and receive data. They set the functions of their event loop: `_now` and `_later`, which return the
    time and schedule a call, and `waiter`, `succeed` and `fail`, as in `madkv.client.core.driver`.
    """

    open = True
    is_overdue = False
    """Whether the connection was closed because no answer came in time."""
    takes_writes = 0
    """What the server supports besides single writes, as described at `codec.WRITES_VERSION`."""

    @property
    def certified(self) -> frozenset[str] | None:
        """The names in the other side's certificate; None without TLS."""
        return None

    _now: "Callable[[], float]"
    _later: "Callable[[float, Callable[[], object]], Callable[[], object]]"
    waiter: "Callable[[], Any]"
    succeed: "Callable[[Any, Box], object]"
    fail: "Callable[[Any, Exception], object]"
    lost: "Callable[[Any], Exception]"
    """Returns the error for a call whose connection was lost for this reason."""

    told: "Callable[[Box], object] | None" = None
    """Gets what the server tells without a call; None if it should tell nothing."""

    def __init__(self, try_seconds: float) -> None:
        """Begin without calls. If an answer is due and no byte comes for `try_seconds`, the connection is closed."""
        self.try_seconds = try_seconds
        self._last_tag = 0
        # By tag, the oldest first: when it was sent, how long its transfer may take, and what gets the answer.
        self._waiting: dict[bytes, tuple[float, float, Answered]] = {}
        self._last_heard = 0.0
        self._partial = Rest()
        self._stop_timer: Callable[[], object] | None = None

    # --- For users of the connection ----------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether no call waits for its answer."""
        return not self._waiting

    def call(self, command: bytes, fields: bytes) -> "Any":
        """Send one call at once, and return an awaitable. It returns the answer, or raises the error in it.

        If the connection is lost first, it raises one of the event loop's `unreachable` errors. Then it is unknown
        whether the call was executed.
        """
        waiter = self.waiter()
        self.post(command, fields, partial(self.answer, waiter, command))
        return waiter

    def post(self, command: bytes, fields: bytes, answered: "Answered") -> None:
        """Send one call at once."""
        if self.open:
            data = self.request(command, fields)
            self.sent(self._now(), data, command, answered)
            self.send(data)
        else:
            answered(self.lost("the connection is closed"))

    def answer(self, waiter: "Any", command: bytes, answer: Box | Exception) -> None:
        """Return the answer to the coroutine that awaits it, or raise the error in it."""
        try:
            box = codec.raise_if_error(answer, command)
        except Exception as error:
            self.fail(waiter, error.with_traceback(None))  # the traceback refers to frames that refer to the error
        else:
            self.succeed(waiter, box)

    def abort(self) -> "Any":
        """Close the connection at once. Await the result to wait until it is closed."""
        raise NotImplementedError

    # --- For subclasses -----------------------------------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """Send encoded calls."""
        raise NotImplementedError

    def drop(self, why: str) -> None:
        """Close the connection now. All calls that wait fail for this reason."""
        raise NotImplementedError

    def request(self, command: bytes, fields: bytes) -> bytes:
        """Return the data for the next call. `sent` must follow."""
        self._last_tag += 1
        return codec.request(self._last_tag, command, fields)

    def sent(self, now: float, data: bytes, command: bytes, answered: "Answered") -> None:
        """Wait for the answer to the last `request`. One timer watches all calls."""
        way_seconds = len(data) / SLOWEST_BYTES_PER_SECOND
        if command == codec.WATCH:
            way_seconds += WATCH_SECONDS_MAX  # the server waits for a change
        self._waiting[b"%d" % self._last_tag] = now, way_seconds, answered
        if self._stop_timer is None:
            self._check_overdue()

    def _check_overdue(self) -> None:
        """Close the connection if the oldest call is overdue. Otherwise look again when it would be."""
        self._stop_timer = None
        if self._waiting:
            sent, way_seconds, _ = next(iter(self._waiting.values()))
            # All earlier calls are answered, so they had arrived when the last data came. Only the bytes of this call
            # may still be on their way, no matter how much was sent after it.
            seconds_left = max(sent, self._last_heard) + way_seconds + self.try_seconds - self._now()
            if seconds_left > 0:
                self._stop_timer = self._later(seconds_left, self._check_overdue)
            else:
                self.is_overdue = True
                self.drop(f"no answer within {self.try_seconds:g} seconds")

    def received(self, data: bytes) -> None:
        """Pass the answers in this data to their calls. Raises ProtocolError for invalid data.

        This keeps at most one incomplete box.
        """
        self._last_heard = self._now()
        if self._partial:
            joined = self._partial.joined(data, BOX_BYTES_MAX)
            if joined is None:
                return
            data = joined
        boxes: list[Box] = []
        consumed = parse_boxes(data, boxes)
        for box in boxes:
            self.box_received(box)
        if consumed < len(data):
            self._partial.keep(data[consumed:])

    def box_received(self, box: Box) -> None:
        """Pass an answer to its call. Raises ProtocolError if there is no such call."""
        waiting = self._waiting.pop(box.get(ANSWER) or box.get(ERROR) or b"", None)
        if waiting is not None:
            waiting[2](box)
        elif self.told is None or ANSWER in box or ERROR in box:
            raise ProtocolError("an answer belongs to no call")
        else:
            self.told(box)

    def fail_all(self, why: "Any") -> None:
        """Fail all calls that wait, because the connection has ended."""
        if self._stop_timer is not None:
            self._stop_timer()
            self._stop_timer = None
        self._partial.clear()
        waiting, self._waiting = self._waiting, {}
        for _, _, answered in waiting.values():
            answered(self.lost(why))
