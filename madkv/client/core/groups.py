"""How a call reaches the groups of a store: connections, retries, waits, and the partition map. Pure.

A `Driver` runs these coroutines, measures time and makes connections. router.py decides where a call goes next. All
calls to an address share one connection.
"""

from __future__ import annotations

import math
from itertools import count

from madkv.client.core.retry import RETRYABLE, RetryState
from madkv.client.core.router import Router
from madkv.errors import Abandoned, Busy, TimedOut, WrongPartition
from madkv.limits import ATTEMPT_SECONDS_MAX, FIRST_ATTEMPT_SECONDS, NOTICE_THROTTLE_SECONDS
from madkv.partitions import MANAGERS, group_name
from madkv.wire import codec

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
    from collections.abc import Awaitable, Callable, Coroutine
    from typing import Any, TypeVar

    from madkv.addresses import Address
    from madkv.client.core.driver import Driver, TaskHandle
    from madkv.client.core.session import Session
    from madkv.wire.boxes import Box
    from madkv.wire.pending_calls import Caller

    T = TypeVar("T")
    Failed = tuple[int, Exception]
    """A replica at which a try failed, and why."""

CLOSED = "the client was closed before this call had its answer"
FORKED = "this call was made before a fork, by the parent process"


class SingleFlight:
    """Work that runs once for all callers that wait for its result. The first caller starts it with its arguments."""

    def __init__(self, driver: Driver, start: Callable[..., Coroutine[Any, Any, Any]]) -> None:
        self._driver = driver
        self._start = start
        self._waiting: dict[Any, None] = {}  # in the order of arrival
        self._work: TaskHandle | None = None
        self.is_running = False
        self._given_up = False

    async def wait(self, *arguments: Any, seconds_max: float | None = None) -> Any:
        """Return the result of the running work, or None after `seconds_max`. Start the work if it is not running.

        Cancelling one caller does not affect the others.
        """
        waiter = self._driver.waiter()
        self._waiting[waiter] = None
        stop = None
        if seconds_max is not None:
            stop = self._driver.call_later(seconds_max, lambda: self._driver.succeed(waiter, None))
        try:
            if not self.is_running:
                self.is_running, self._given_up = True, False
                self._work = self._driver.start(self._start(*arguments), self._done)
            return await waiter
        finally:
            self._waiting.pop(waiter, None)
            if stop is not None:
                stop()

    async def cancel(self) -> None:
        """Cancel the work if it is running, and wait for its end. Callers that wait for it get Abandoned."""
        if not self.is_running or self._work is None:
            return
        self._given_up = True
        self._work.cancel()
        if self.is_running:
            try:
                await self.wait()
            except Abandoned:
                pass

    def _done(self, result: Any, error: BaseException | None) -> None:
        self.is_running = False
        if error is not None and (self._given_up or isinstance(error, self._driver.cancelled)):
            error = Abandoned(CLOSED)
        waiting, self._waiting = self._waiting, {}
        for waiter in waiting:
            if error is None:
                self._driver.succeed(waiter, result)
            else:
                self._driver.fail(waiter, error)


class Link:
    """The connection to one address, which is made again if it is lost.

    All calls share its time limit. If a connection is closed because no answer came in time, the next one to the same
    address waits twice as long, up to ATTEMPT_SECONDS_MAX. So a server that is slow for all clients can still answer.
    """

    def __init__(
        self,
        driver: Driver,
        address: Address,
        to: str,
        first_try_seconds: float,
        greeted: Callable[[Box], None],
        told: Callable[[Box], object],
    ) -> None:
        """`to` is the group that should answer. `greeted` checks the answer to the handshake, and raises an error if
        another node has answered. `told` gets what the node tells without a call."""
        self._driver = driver
        self._address = address
        self._to = to
        self._first_try_seconds = first_try_seconds
        self._greeted = greeted
        self._told = told
        self._last: Caller | None = None  # the last connection, including one whose handshake failed
        self.connecting = SingleFlight(driver, self._connect)
        """The connection attempt."""
        self.connection: Caller | None = None
        """The last connection with a complete handshake. It may be closed."""

    async def _connect(self) -> Caller:
        last, seconds = self._last, self._first_try_seconds
        if last is not None and last.is_overdue:
            seconds = min(2 * last.try_seconds, ATTEMPT_SECONDS_MAX)
        connection = await self._driver.connect(self._address, seconds)
        self._last, connection.told = connection, self._told
        try:
            hello = await connection.call(codec.HELLO, codec.hello_fields(self._to) + codec.integer(b"news", 1))
            if connection.certified is not None:
                from madkv.tls import check_hello

                check_hello(connection.certified, hello)
            connection.takes_writes = codec.take_writes_version(hello)
            self._greeted(hello)
        except BaseException:
            await connection.abort()
            raise
        self.connection = connection
        return connection

    @property
    def is_used(self) -> bool:
        """Whether there is a connection or a connection attempt."""
        return self.connecting.is_running or (self._last is not None and self._last.open)

    async def close(self) -> None:
        """Close the connection, or cancel the connection attempt."""
        await self.connecting.cancel()
        connection, self.connection = self.connection, None
        if connection is not None and connection.open:
            await connection.abort()


class TaskTracker:
    """Counts the coroutines that work on calls, and the `with` blocks that do."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._waiters: list[Any] = []
        self.count = 0
        self.is_given_up = False
        """Whether `until` no longer waits."""

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. It handles its errors itself."""
        self.__enter__()
        self._driver.start(work, self.__exit__)

    def __enter__(self) -> None:
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.count -= 1
        self.notify()

    def notify(self) -> None:
        """Let `until` look again, because a call may have ended."""
        if not self._waiters:
            return
        waiters, self._waiters = self._waiters, []

        def look() -> None:
            for waiter in waiters:
                self._driver.succeed(waiter, None)

        self._driver.soon(look)  # its caller may have to make the call again, and does so first

    async def until(self, is_so: Callable[[], bool]) -> None:
        """Wait for something that becomes true when a call ends."""
        while not self.is_given_up and not is_so():
            waiter = self._driver.waiter()
            self._waiters.append(waiter)
            await waiter


class Groups:
    """The groups of one store, as one client reaches them from one process and one event loop."""

    def __init__(self, driver: Driver, router: Router, notice: Callable[[str], object]) -> None:
        """`notice` gets one line each time that calls begin to wait for a group."""
        self.driver = driver
        self.router = router
        self.notice = notice
        self.retryable: tuple[type[Exception], ...] = (*driver.unreachable, *RETRYABLE)
        """Errors after which a retry can succeed."""
        self.tasks = TaskTracker(driver)
        self.closed = False
        """Whether the user has closed the client. Calls that were made before that can still get their answers."""
        self.is_dropped = False
        """Whether all calls have ended, because the client was closed or collected."""
        self._mark = driver.process_mark()
        self._links: dict[tuple[int, int, Address], Link] = {}  # by group, replica and address
        self._map_fetch = SingleFlight(driver, self._learn_map)
        self._map_refresh = SingleFlight(driver, self._look_at_map)
        self._pauses: dict[Any, None] = {}
        self._busy_since: dict[str, float] = {}  # the last notice about a busy group, and its time
        self._waited_for: dict[int, float] = {}  # groups that a notice has named, and that have not answered since
        self.last_wait = ""
        """For whom a call has waited last, and why."""
        self.partial_effect = ""
        """What a call that was cancelled has done already, or may still do."""
        self.abandoned_sessions: dict[tuple[int, int], bytes | None] | None = None
        """By group and index: the sessions of all threads in which a write was given up, with the server's boot id.

        They are closed before the next write in another session. None if the given-up write may take effect after that.
        """
        self.wait_timeout: float | None = None
        """How long a call may wait for a group that does not answer. Then it raises TimedOut. None for ever."""
        self.wait_started_at = 0.0
        """The time before which waiting does not count."""
        self.turns = count(1)
        """The numbers of the client's turns."""
        self.on_unreachable: dict[Callable[[], None], None] = {}
        """Functions to call each time that no replica of a group could be reached."""

    def session(self, group: int) -> Session:
        """Return the client's session at a group."""
        raise NotImplementedError

    async def with_retries(
        self,
        group: int,
        key_of: Callable[[], bytes | None],
        attempt: Callable[[Caller], Awaitable[T]],
        note_pause: Callable[[Any], object] = lambda pause: None,
        failed: Failed | None = None,
    ) -> T:
        """Call `attempt` with a connection until it returns, and return its result.

        Raises WrongPartition if the group does not own the key that it refused. `key_of` returns that key, or None if
        no caller waits any more, which ends the retries. `note_pause` gets the waiter of each wait between two tries,
        which can be fired to end the wait early, and then None. `failed` is a first try that has failed already.
        """
        if self.router.abandoned_since and not self._is_over() and self.router.is_refresh_due(group, self.driver.now()):
            self.driver.start(self._map_refresh.wait(), ignore_result)
        tries = RetryState(self.router, group)
        while not self._is_over() and key_of() is not None:
            try:
                if failed is not None:
                    (tries.replica, why), failed = failed, None
                    raise why
                link = self._link(group, tries.choose())
                connection = link.connection
                if connection is None or not self.is_intact(connection):
                    try:
                        connection = await link.connecting.wait()
                    except self.driver.cancelled:
                        tries.note_abandoned(self.driver.now())
                        raise
                result = await attempt(connection)
                self._waited_for.pop(group, None)
                self.router.abandoned_since.pop(group, None)
                return result
            except WrongPartition as refusal:
                if self.router.needs_newer_map(refusal.epoch):
                    await self.await_newer_map()
                elif self._owns(group, key_of()) and (seconds := self._failed(tries, refusal)):
                    await self._wait(tries, refusal, seconds)
                if not self._owns(group, key_of()):
                    raise
            except self.retryable as why:
                if self._is_over():
                    break
                seconds = self._failed(tries, why)
                if seconds:
                    await self._wait(tries, why, seconds, note_pause)
                if key_of() is None:
                    tries.note_abandoned(self.driver.now())
        raise self._abandoned()

    def _owns(self, group: int, key: bytes | None) -> bool:
        return key is None or self.router.group_of(key) == group

    def is_forked(self) -> bool:
        """Return whether this process is a fork of the one that made these calls. It must not continue them."""
        return self.driver.process_mark() != self._mark

    def _is_over(self) -> bool:
        return self.is_dropped

    def final_error(self, error: BaseException) -> BaseException:
        """Return the error for the caller if this error has ended its call."""
        return Abandoned(CLOSED) if isinstance(error, self.driver.cancelled) else error

    def _abandoned(self) -> Abandoned:
        return Abandoned(FORKED if self.is_forked() else CLOSED)

    def _failed(self, tries: RetryState, why: Exception) -> float:
        """Return the result of `RetryState.failed`. Notify the user if a wrong node answered."""
        why.__traceback__ = None  # it refers to the frames of the caller, which would keep a waiting client alive
        seconds = tries.failed(why)
        news = tries.warning(why)
        if news is not None:
            self.notice(news)
        return seconds

    async def _wait(
        self,
        tries: RetryState,
        why: Exception,
        seconds: float,
        note_pause: Callable[[Any], object] = lambda pause: None,
    ) -> None:
        """Wait before the next try. Notify the user, unless a notice has named the group since its last answer.

        If a group is too busy for some calls, and answers others, the same line comes every NOTICE_THROTTLE_SECONDS.
        """
        now = self.driver.now()
        self.last_wait = f"{tries.target()}: {why}"
        if tries.group not in self._waited_for:
            self._waited_for[tries.group] = now
            line = tries.notice(why)
            if not isinstance(why, Busy) or now - self._busy_since.get(line, -math.inf) >= NOTICE_THROTTLE_SECONDS:
                self.notice(line)
                if isinstance(why, Busy):
                    self._busy_since = {line: now}
        if tries.is_unreachable:
            for give_up in list(self.on_unreachable):
                self.driver.soon(give_up)  # it may cancel the coroutine that runs now, which has to wait for that
        if self.wait_timeout is not None:
            seconds_left = max(self._waited_for[tries.group], self.wait_started_at) + self.wait_timeout - now
            if seconds_left <= 0:
                tries.note_abandoned(now)
                raise TimedOut(f"no answer in time from {self.last_wait}")
            seconds = min(seconds, seconds_left)
        try:
            await self.pause(seconds, note_pause)
        except self.driver.cancelled:
            tries.note_abandoned(self.driver.now())
            raise
        if tries.should_refresh_map() and not self._is_over():
            await self._map_refresh.wait()

    async def pause(self, seconds: float, note_pause: Callable[[Any], object] = lambda pause: None) -> None:
        """Wait, but stop when the client is closed."""
        if self._is_over():
            return
        pause = self.driver.waiter()
        stop = self.driver.call_later(seconds, lambda: self.driver.succeed(pause, None))
        self._pauses[pause] = None
        note_pause(pause)
        try:
            await pause
        finally:
            note_pause(None)
            stop()
            self._pauses.pop(pause, None)

    def ready_connection(self, group: int) -> Any:
        """Return a connection on which a call to the group can be sent at once.

        Return None if the client must connect first, or if `with_retries` has to note that the group answers again.
        """
        router = self.router
        replica = router.preferred(group)
        link = self._links.get((group, replica, router.addresses(group)[replica]))
        connection = None if link is None else link.connection
        if connection is None or not connection.open or group in self._waited_for or self.closed:
            return None
        return connection

    def send_oneway(self, group: int, command: bytes, fields: bytes) -> None:
        """Send a call whose answer is not needed, if there is a connection to the group."""
        replica = self.router.preferred(group)
        link = self._links.get((group, replica, self.router.addresses(group)[replica]))
        if link is not None and link.connection is not None and link.connection.open:
            link.connection.send(codec.unanswered(command, fields))

    # --- The map, and connections -------------------------------------------------------------------------------------

    async def ensure_map(self) -> None:
        """Wait until the client knows which partition owns which keys."""
        if self.router.map is None:
            await self._map_fetch.wait()

    async def await_newer_map(self) -> None:
        """Wait until the client has the map that a server has told it to ask for.

        If only addresses have changed, the present map may still work, and managers may be down. So a client that has a
        map from them tries it again soon, and gets the new one in the background.
        """
        has_map = self.router.map is not None and self.router.map.epoch
        await self._map_fetch.wait(seconds_max=FIRST_ATTEMPT_SECONDS if has_map else None)

    async def _learn_map(self) -> None:
        """Ask the managers until one of them returns a current map."""
        await self.with_retries(MANAGERS, lambda: b"", self._ask_for_map)

    async def _look_at_map(self) -> None:
        """Ask one manager for the map. If it does not answer, keep the current map."""
        asked = RetryState(self.router, MANAGERS).choose()
        try:
            await self._ask_for_map(await self._link(MANAGERS, asked).connecting.wait())
        except self.retryable:
            self.router.fail_over(MANAGERS, asked, (asked + 1) % len(self.router.addresses(MANAGERS)))

    async def _ask_for_map(self, connection: Caller) -> None:
        try:
            self.router.update_map(await connection.call(codec.GET_MAP, b""))
        finally:
            await connection.abort()  # the client rarely needs another map

    def is_intact(self, connection: Caller) -> bool:
        """Return whether the connection is open on both sides.

        The event loop may not have noticed yet that the other side closed it, for example in a process image that was
        just resumed. A write that is sent on a broken connection would count as possibly executed.
        """
        return connection.open and (not connection.is_idle or self.driver.is_quiet(connection))

    def _link(self, group: int, replica: int) -> Link:
        address = self.router.addresses(group)[replica]
        link = self._links.get((group, replica, address))
        if link is None:

            def greeted(hello: Box) -> None:
                if self._is_over() or self.is_forked():
                    raise self._abandoned()
                boot = self.router.check_hello(group, replica, hello)
                if group != MANAGERS:
                    others = [each.connection for (of, _, _), each in self._links.items() if of == group]
                    is_alone = not any(each is not None and self.is_intact(each) for each in others)
                    client_id = self.driver.new_client_id() if is_alone else None
                    self.session(group).connected(boot, client_id)

            first_try_seconds = RetryState(self.router, group).try_seconds
            to = "" if self.router.is_single else group_name(group)
            link = self._links[group, replica, address] = Link(
                self.driver, address, to, first_try_seconds, greeted, self.router.learn_managers
            )
        return link


def ignore_result(result: object, error: BaseException | None) -> None:
    """Do nothing at the end of a coroutine that handles its own errors."""
