"""A split or a new replica that its writers outrun defers their writes until it has made up for them."""

from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.task import Clock

from madkv.limits import (
    JOB_BACKOFF_SECONDS_MIN,
    JOB_SILENCE_SECONDS,
    JOB_STUCK_SECONDS,
    JOB_TRIAL_SECONDS,
    JOB_TURN_SECONDS,
    JOB_TURN_SECONDS_MAX,
)
from madkv.node.membership import SILENT_TICKS, Membership
from madkv.raft.configuration import Configuration, Member
from madkv.raft.progress import Flow, Progress
from madkv.replica.interfaces import TICK_SECONDS
from madkv.server.catch_up import CatchUp
from madkv.server.job_throttle import JobThrottle
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.txn.turns import Deferral, TurnQueue
from madkv.state.state_machine import StateMachine
from madkv.storage.index import LogIndex
from madkv.storage.memory import MemoryStore
from madkv.wire.turns import key_range
from tests import throttling

STEP_SECONDS = 0.25
STEP = 100
"""The work that a job does in each step."""
BACKLOG = 50 * STEP
KEYS = b"a", b"z"


class Race:
    """A job's backlog, and a writer with one call in flight. Each call adds `burst` to the backlog."""

    def __init__(self, calls_per_step, burst=1):
        self.clock: Any = Clock()
        self.turns = TurnQueue(self.clock, LockWaits(self.clock, StateMachine(MemoryStore())))
        self.throttle = JobThrottle(self.clock, self.turns)
        self.calls_per_step = calls_per_step
        self.burst = burst
        self.backlog = BACKLOG
        self.sent_at = None
        self.added = 0
        self.longest_seconds = 0.0

    def write_for_a_step(self):
        footprint = {key_range(b"k"): True}
        for _ in range(self.calls_per_step):
            if self.sent_at is None:
                self.sent_at = self.clock.seconds()
                if found := self.turns.blocking(footprint, (None, 0)):
                    found[1].deferred.append(Deferral(footprint, self.sent_at, self.written))
                else:
                    self.written()
        self.clock.advance(STEP_SECONDS)

    def written(self):
        self.longest_seconds = max(self.longest_seconds, self.clock.seconds() - self.sent_at)
        self.backlog += self.burst
        self.added += self.burst
        self.sent_at = None

    def step(self, done=STEP):
        self.write_for_a_step()
        self.backlog -= done
        self.report(done)

    def report(self, done):
        added, self.added = self.added, 0
        self.throttle.update(KEYS, done=done, added=added)

    def seconds_deferred(self, seconds):
        """Go on for this long, and return for how much of that time the writer waited."""
        steps = 0
        for _ in range(int(seconds / STEP_SECONDS)):
            self.step()
            steps += self.sent_at is not None
        return steps * STEP_SECONDS

    def finishes(self, steps_max=3 * BACKLOG // STEP):
        for _ in range(steps_max):
            self.step(min(STEP, self.backlog))
            if self.backlog <= STEP:
                return True
        return False


def test_writers_that_do_not_outrun_a_job_never_wait():
    race = Race(STEP // 2)
    assert race.finishes()
    assert race.longest_seconds == 0


@pytest.mark.parametrize("speed", [1, 2, 10])
@throttling.counts("long_job")
def test_faster_writers_wait_briefly_until_the_job_ends(speed):
    race = Race(speed * STEP)
    assert race.finishes()
    assert 0 < race.longest_seconds <= JOB_TURN_SECONDS
    race.throttle.suspend()
    assert race.sent_at is None and not race.clock.getDelayedCalls()


def test_turns_get_longer_if_the_deferred_writes_undo_them():
    race = Race(1, burst=6 * STEP)
    assert race.finishes(steps_max=200)
    assert JOB_TURN_SECONDS < race.longest_seconds <= JOB_TURN_SECONDS_MAX


@pytest.mark.parametrize("still_reports", [True, False])
def test_a_stuck_job_keeps_nobody_waiting(still_reports):
    race = Race(2 * STEP)
    race.step()
    race.step()
    assert race.turns.turns
    for _ in range(int(JOB_STUCK_SECONDS / STEP_SECONDS)):
        race.write_for_a_step()
        if still_reports:
            race.report(0)
    assert not race.turns.turns
    assert race.longest_seconds < 2 * JOB_TURN_SECONDS


def test_writers_owe_nothing_for_the_time_in_which_a_job_stood_still():
    race = Race(STEP // 4)
    race.step()
    for _ in range(int(JOB_STUCK_SECONDS / STEP_SECONDS)):
        race.write_for_a_step()
    assert race.finishes()
    assert race.longest_seconds == 0


def test_writers_wait_ever_more_rarely_for_a_job_that_gains_nothing_from_it():
    race = Race(1, burst=20 * STEP)
    for backoffs in 1, 2, 4:
        assert race.seconds_deferred(JOB_TRIAL_SECONDS + 1) > 0
        assert race.seconds_deferred(backoffs * JOB_BACKOFF_SECONDS_MIN - 1) == 0


def test_a_job_that_gains_only_from_the_longest_turns_ends():
    race = Race(1, burst=14 * STEP)
    race.seconds_deferred(JOB_TRIAL_SECONDS + 1)
    race.calls_per_step = 0
    for _ in range(int(JOB_BACKOFF_SECONDS_MIN / STEP_SECONDS)):
        race.step(0)
    race.calls_per_step = 1
    assert race.finishes(steps_max=2000)


def test_a_job_that_gains_keeps_its_turns_for_longer_than_a_trial():
    race = Race(2 * STEP)
    race.backlog = 10 * BACKLOG
    assert race.finishes(steps_max=30 * BACKLOG // STEP)


LEADER, SECOND, THIRD, LEARNER, OTHER = (Member(number, bytes(16)) for number in range(5))
VOTERS = frozenset({LEADER, SECOND, THIRD})


class Join(Race):
    """The backlog is the lag of a learner, whose writers are twice as fast as it is."""

    def __init__(self):
        super().__init__(2 * STEP)
        self.progress = Progress(next_index=1, flow=Flow.REPLICATE)
        members = Configuration(VOTERS, frozenset({LEARNER}))
        self.core: Any = SimpleNamespace(configuration=members, progress={LEARNER: self.progress}, term=1, ticks=0)
        self.core.full_peers = set()
        self.core.damaged_peers = set()
        self.assignment: Any = SimpleNamespace(wanted=members, is_changing=False)
        host: Any = SimpleNamespace(replica=SimpleNamespace(core=self.core))
        self.connected = {LEARNER, OTHER}
        self.catch_up = CatchUp(
            core=self.core,
            membership=Membership(host),
            connected=self.connected,
            bytes_between=self.bytes_between,
            new_throttle=lambda: JobThrottle(self.clock, self.turns),
        )

    def bytes_between(self, after, last):
        return last - after

    def report(self, done):
        self.progress.match_index += done
        self.core.commit_index = self.progress.match_index + self.backlog
        self.core.log = SimpleNamespace(stable_index=self.core.commit_index)
        self.catch_up.follow(self.assignment)

    def fall_behind_again(self):
        self.backlog = 0
        self.report(BACKLOG)
        self.backlog = BACKLOG


def test_a_new_replica_catches_up_with_faster_writers():
    join = Join()
    assert join.finishes()
    join.catch_up.stop()
    assert not join.turns.turns


def test_a_learner_that_responds_only_every_few_seconds_catches_up():
    join = Join()
    for step in range(100):
        responds = step % 10 == 1
        join.core.ticks = 0 if responds else SILENT_TICKS + 1
        join.step(5 * STEP * responds)
    assert join.backlog < 0.75 * BACKLOG
    assert join.longest_seconds <= JOB_TURN_SECONDS


class UnevenJoin(Join):
    """The entries that the learner lacks at first have one size, and the writer's entries have another."""

    def __init__(self, calls_per_step, old_bytes, new_bytes):
        super().__init__()
        self.calls_per_step = calls_per_step
        self.new_bytes = new_bytes
        self.log = LogIndex(0, 0, self.core.configuration)
        self.log.append_run(BACKLOG, BACKLOG * old_bytes)

    def bytes_between(self, after, last):
        return self.log.bytes_between(after, last)

    def written(self):
        super().written()
        self.log.append_run(1, self.new_bytes)


def test_short_writes_do_not_wait_for_a_learner_that_receives_long_entries():
    join = UnevenJoin(2 * STEP, old_bytes=400_000, new_bytes=50)
    assert join.seconds_deferred(5) == 0


def test_a_few_long_writes_wait_for_a_learner_that_receives_short_entries():
    join = UnevenJoin(2, old_bytes=50, new_bytes=400_000)
    assert join.seconds_deferred(5) > 0


STATES = [
    "silent",
    "killed",
    "full",
    "damaged",
    "is probed",
    "receives a snapshot",
    "is not wanted",
    "is an old standby",
]


def enter(join, state):
    if state == "silent":
        join.core.ticks = JOB_SILENCE_SECONDS / TICK_SECONDS
    elif state == "killed":
        join.connected.clear()
    elif state == "full":
        join.core.full_peers = {LEARNER}
    elif state == "damaged":
        join.core.damaged_peers = {LEARNER}
    elif state == "is probed":
        join.progress.probe(1)
    elif state == "receives a snapshot":
        join.progress.snapshot()
    elif state == "is not wanted":
        join.assignment.wanted = Configuration(VOTERS)
    else:
        join.fall_behind_again()


@pytest.mark.parametrize("state", STATES)
def test_writers_do_not_wait_for_other_learners(state):
    join = Join()
    enter(join, state)
    assert not join.finishes(steps_max=10)
    assert join.longest_seconds == 0


@pytest.mark.parametrize("state", STATES)
def test_waiting_writers_are_released_once_a_learner_cannot_gain(state):
    join = Join()
    join.calls_per_step = 10 * STEP
    join.seconds_deferred(1)
    assert join.turns.turns
    enter(join, state)
    join.report(0)
    assert not join.turns.turns


def test_writers_stop_waiting_for_a_learner_that_keeps_falling_back_to_probing():
    join = Join()

    def seconds_deferred(cycles):
        seconds = 0.0
        for _ in range(cycles):
            join.progress.replicate()
            seconds += join.seconds_deferred(2)
            join.progress.probe(1)
            for _ in range(int(2 / STEP_SECONDS)):
                join.step(0)
        return seconds

    assert seconds_deferred(int(JOB_TRIAL_SECONDS / 4) + 1) > 0
    assert seconds_deferred(int(JOB_BACKOFF_SECONDS_MIN / 4) - 1) == 0


def test_a_learner_that_cannot_gain_does_not_keep_another_from_catching_up():
    join = Join()
    join.core.progress[OTHER] = Progress(next_index=1, flow=Flow.REPLICATE)
    join.assignment.wanted = join.core.configuration = Configuration(VOTERS, frozenset({LEARNER, OTHER}))
    assert join.finishes()


@pytest.mark.parametrize("need", ["promoted", "a move", "a voter has left", "a second standby"])
def test_writers_wait_for_a_standby_whose_vote_is_needed(need):
    join = Join()
    join.fall_behind_again()
    if need == "promoted":
        join.assignment.wanted = Configuration(VOTERS - {THIRD} | {LEARNER})
    elif need == "a move":
        join.assignment.is_changing = True
    elif need == "a voter has left":
        join.assignment.wanted = Configuration(VOTERS - {THIRD}, frozenset({LEARNER}))
    else:
        join.core.progress[OTHER] = Progress(next_index=1)
        join.assignment.wanted = join.core.configuration = Configuration(VOTERS, frozenset({LEARNER, OTHER}))
    assert not join.finishes(steps_max=20)
    assert join.backlog < BACKLOG
