"""Transactions whose keys belong to several groups. Pure. `madkv.wire.two_phase` describes the messages.

One group decides. The client first reserves a number for its COMMIT there, which names the transaction. Then each other
group gets its part by PREPARE, checks it, and locks its keys. When all parts are ready, COMMIT makes the transaction,
and the others make their changes.

Until the client sends COMMIT, it can drop the transaction for any reason and try again. After that, it repeats COMMIT
until it has the answer, always with the same number, in the same session. If it stops at any point, the servers end the
transaction.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

from madkv.client.core.driver import Driver
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.write_queue import Write
from madkv.errors import MadKVError, OutcomeUnknown, Rejected, TooOld, WrongPartition
from madkv.limits import SESSION_CALLS_MAX
from madkv.wire import codec
from madkv.wire.boxes import blob
from madkv.wire.pending_calls import Caller
from madkv.wire.transactions import Change, Checks, Verdict, decode_verdict
from madkv.wire.two_phase import (
    RESOLVE_ABORT,
    RESOLVE_COMMIT,
    PreparedTransaction,
    TransactionId,
    encode_commit,
    encode_prepare,
    encode_steps,
)
from madkv.wire.writes import COMMIT, PREPARE

ReadWriteSet = tuple[Checks, list[Change]]
"""What a transaction has read and changes in one group."""
CONCURRENT_MAX = SESSION_CALLS_MAX // 4
"""How many transactions of a client may be on their way. Their COMMITs have places in the sessions of the client before
their PREPAREs have. If they filled these sessions, no transaction could go on."""


class TwoPhaseState:
    """What the transactions of one client share."""

    def __init__(self, driver: Driver) -> None:
        self.coordinators: set[int] = set()
        """The groups that can decide, as far as this client knows."""
        self._driver = driver
        self._free = CONCURRENT_MAX
        self._waiting: deque[Any] = deque()

    async def enter(self) -> None:
        """Wait for a place. `leave` returns it."""
        if self._free:
            self._free -= 1
            return
        waiter = self._driver.waiter()
        self._waiting.append(waiter)
        try:
            await waiter
        except self._driver.cancelled:
            if waiter in self._waiting:
                self._waiting.remove(waiter)
            else:
                self.leave()
            raise

    def leave(self) -> None:
        """Pass a place on."""
        if self._waiting:
            self._driver.succeed(self._waiting.popleft(), None)
        else:
            self._free += 1


async def execute_two_phase(
    calls: CallsInFlight, rw_sets: Mapping[int, ReadWriteSet], recovery_seconds: int, turns: Mapping[int, int]
) -> Verdict:
    """Make all changes at one point if all checks are true there. The first group decides.

    If a group does not answer or is busy, the verdict is a conflict: try again. `recovery_seconds` is how long the
    others wait before they ask for the outcome. `turns` has the transaction's turns by group. Raises Rejected if the
    format level of a group is too low.
    """
    two_phase: TwoPhaseState = calls.two_phase or TwoPhaseState(calls.driver)
    calls.two_phase = two_phase
    await two_phase.enter()
    try:
        return await _execute(calls, two_phase, rw_sets, recovery_seconds, turns)
    finally:
        two_phase.leave()


async def _execute(
    calls: CallsInFlight,
    two_phase: TwoPhaseState,
    rw_sets: Mapping[int, ReadWriteSet],
    recovery_seconds: int,
    turns: Mapping[int, int],
) -> Verdict:
    coordinator, *others = rw_sets
    commit = _write(calls, COMMIT, rw_sets[coordinator])
    commit.turn = turns.get(coordinator, 0)
    if (
        coordinator not in two_phase.coordinators
    ):  # a group of an older level could not tell the others what it has decided
        try:
            await calls.with_retries(coordinator, lambda: commit.key, _check_level)
        except WrongPartition:
            return _verdict(commit, None)
        two_phase.coordinators.add(coordinator)
    writer = calls.writer(coordinator)
    prepares: list[Write] = []
    transaction: TransactionId | None = None
    try:
        transaction = TransactionId(coordinator, *await writer.reserve(commit))
        for group in others:
            prepare = _write(calls, PREPARE, rw_sets[group])
            prepare.value = encode_prepare(PreparedTransaction(transaction, recovery_seconds, *rw_sets[group]))
            prepare.turn = turns.get(group, 0)
            prepares.append(prepare)
            calls.writer(group).add(prepare)
        await _all_ready(calls, prepares, recovery_seconds)
    except (Exception, calls.driver.cancelled) as error:
        for write in (commit, *prepares):
            write.give_up()
        if transaction is not None:
            _end(calls, RESOLVE_ABORT, transaction, others)
        if isinstance(error, _NotReady):
            return error.verdict
        raise
    commit.value = encode_commit(others, *rw_sets[coordinator])
    writer.send_reserved(commit)
    try:
        outcome = await commit.waiter
    except calls.driver.cancelled:
        calls.give_up(commit)
        raise
    verdict = _verdict(commit, outcome)
    _end(calls, RESOLVE_COMMIT if verdict.is_done else RESOLVE_ABORT, transaction, others)
    return verdict


async def _check_level(caller: Caller) -> None:
    """Raise TooOld unless the group can decide transactions."""
    try:
        await caller.call(codec.SETTLE, blob(b"steps", b""))
    except Rejected as why:
        raise TooOld(str(why)) from None


def _write(calls: CallsInFlight, kind: int, rw_set: ReadWriteSet) -> Write:
    checks, changes = rw_set
    write = Write(kind, checks[0].key if checks else changes[0].key, b"", is_urgent=True)
    write.waiter = calls.driver.waiter(write.give_up)
    return write


def _verdict(write: Write, outcome: bytes | None) -> Verdict:
    """Return the verdict of a group. If there is none, or it names no key, return a conflict about the write's key."""
    verdict = Verdict(conflict=b"") if outcome is None else decode_verdict(outcome)
    return Verdict(conflict=write.key) if verdict.conflict == b"" else verdict


class _NotReady(MadKVError):
    """A group has refused its part of a transaction, or has not answered in time."""

    def __init__(self, verdict: Verdict) -> None:
        super().__init__()
        self.verdict = verdict


async def _all_ready(calls: CallsInFlight, prepares: list[Write], seconds_max: float) -> None:
    """Wait until all parts are ready. Raises _NotReady as soon as one is not."""
    driver = calls.driver

    async def is_ready(prepare: Write) -> None:
        try:
            verdict = _verdict(prepare, await prepare.waiter)
        except OutcomeUnknown:
            verdict = _verdict(prepare, None)
        if not verdict.is_done:
            raise _NotReady(verdict)

    def give_up() -> None:
        for prepare in prepares:  # those that have answered are not affected
            driver.fail(prepare.waiter, _NotReady(_verdict(prepare, None)))

    stop = driver.call_later(seconds_max, give_up)
    try:
        await driver.gather([is_ready(prepare) for prepare in prepares])
    finally:
        stop()


def _end(calls: CallsInFlight, action: int, transaction: TransactionId, groups: list[int]) -> None:
    """Let groups end their parts. If this does not reach them, they ask for the outcome."""
    steps = blob(b"steps", encode_steps([(action, transaction)]))
    for group in groups:
        calls.send_oneway(group, codec.SETTLE, steps)
