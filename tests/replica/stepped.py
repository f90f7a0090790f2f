"""A test harness for a group of real replicas, whose disks and messages advance only when the test steps them."""

from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import Role
from madkv.raft.messages import Message
from madkv.replica.disk import Done, Work, outcome_of
from madkv.replica.interfaces import Tuning
from madkv.state.state_machine import StateMachine
from madkv.storage.batch import Batch
from madkv.storage.overlay import OverlaidPairs
from madkv.wire.writes import PUT, Writes, single
from tools.fixtures.replicas import unobserved_replica
from tools.fixtures.writes import only
from tools.sim.fake_storage import FakeDisk, FakeStorage

TICK_SECONDS = 0.125
ELECTION_TICKS_MAX = 20
"""Long enough for any election."""
TICKS_MAX = 200
SETTLE_STEPS_MAX = 1000


class SteppedDisk:
    """Holds one job until `advance` runs it. `Group.settle` does so automatically if `is_fast` is set."""

    is_immediate = False

    def __init__(self) -> None:
        self.is_fast = True
        self.runs_short_jobs_inline = False
        self.short: list[bool] = []
        """The `is_short` flag of each submitted job."""
        self.waiting: deque[tuple[Work, Done]] = deque()

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        assert not self.waiting, "one job at a time"
        self.short.append(is_short)
        if is_short and self.runs_short_jobs_inline:
            done(outcome_of(work))
        else:
            self.waiting.append((work, done))

    def advance(self) -> None:
        work, done = self.waiting.popleft()
        done(outcome_of(work))

    def close(self) -> None:
        """Do nothing: there is no thread to stop."""


class SteppedReaders:
    """Holds jobs until `advance` runs them. `Group.settle` does so automatically if `is_fast` is set."""

    def __init__(self) -> None:
        self.is_fast = self.is_cold = True
        self.waiting: deque[tuple[Work, Done]] = deque()
        self.jobs_run = self._faults = 0

    def run(self, work: Work, done: Done) -> None:
        self.waiting.append((work, done))

    def major_faults(self) -> int:
        self._faults += 1000 * self.is_cold
        return self._faults

    def advance(self) -> None:
        work, done = self.waiting.popleft()
        self.jobs_run += 1
        done(outcome_of(work))


class FailingStorage(FakeStorage):
    """A store whose writes fail once `is_full` is set."""

    is_full = False

    def write(self, batch: Batch) -> None:
        if self.is_full:
            raise OSError("no space left")
        super().write(batch)


class SteppedReplica:
    """A replica with its disk and its recorded failures."""

    def __init__(self, group: "Group", number: int) -> None:
        self.group = group
        self.member = Member(number, bytes([number]) * 16)
        self.disk_image = FakeDisk()
        self.failures: list[Exception] = []

    def start(self) -> None:
        group = self.group
        self.disk, self.readers = SteppedDisk(), SteppedReaders()
        self.storage = FailingStorage(self.disk_image, group.configuration)
        self.overlay = OverlaidPairs(self.storage)
        fsm = StateMachine(self.overlay)
        self.pairs = fsm.pairs
        """The applied pairs, without their versions."""
        self.replica = unobserved_replica(
            self.member, self.storage, self.overlay, disk=self.disk, clock=group.clock, send=group.network.extend,
            draw=self._draw, failed=self.failures.append, tuning=group.tuning, fsm=fsm, readers=self.readers,
        )  # fmt: skip
        self.replica.start()

    def _draw(self, below: int) -> int:
        """Give lower replica numbers shorter timeouts."""
        return 4 * self.member.replica % below

    def crash(self) -> None:
        self.replica.halt()
        self.disk.waiting.clear()
        self.readers.waiting.clear()

    def propose(self, operation: Any) -> list[Any]:
        """Propose an operation. Return a list that will receive the result."""
        answers: list[Any] = []
        self.replica.propose(operation, lambda result: answers.append(only(result)))
        return answers

    def read(self, key: bytes) -> list[Any]:
        """Start a read. Return a list that will receive the value or the error."""
        values: list[Any] = []
        self.replica.read(key, lambda pairs: values.append(pairs if isinstance(pairs, Exception) else pairs.get(key)))
        return values

    @property
    def stored(self) -> dict[bytes, bytes]:
        """The flushed pairs, without their versions."""
        return {key: self.pairs.split(value)[0] for key, value in dict(self.disk_image.state()[0]).items()}


class Group:
    """Fully connected machines, except for those in `isolated`."""

    def __init__(self, count: int, tuning: Tuning) -> None:
        self.tuning = tuning
        self.clock: Any = Clock()
        self.network: deque[Message] = deque()
        self.delivered: list[Message] = []
        self.isolated: set[int] = set()
        self.lost: tuple[type[Message], ...] = ()
        """The kinds of message that never arrive."""
        self.machines = [SteppedReplica(self, number) for number in range(count)]
        self.configuration = Configuration(frozenset(machine.member for machine in self.machines))
        for machine in self.machines:
            machine.start()

    def settle(self) -> None:
        """Run all work that is due now, including the jobs of fast disks."""
        for _ in range(SETTLE_STEPS_MAX):
            self.clock.advance(0)
            workers = [each for machine in self.machines for each in (machine.disk, machine.readers)]
            busy = [each for each in workers if each.is_fast and each.waiting]
            for worker in busy:
                worker.advance()
            if self.network:
                self.deliver(self.network.popleft())
            elif not busy and not any(call.getTime() <= self.clock.seconds() for call in self.clock.getDelayedCalls()):
                return
        raise AssertionError("the group does not settle")

    def deliver(self, message: Message) -> None:
        self.delivered.append(message)
        if not {message.to.replica, message.sender.replica} & self.isolated and not isinstance(message, self.lost):
            self.machines[message.to.replica].replica.receive(message)

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.clock.advance(TICK_SECONDS)
            self.settle()

    def elect(self, number: int) -> SteppedReplica:
        """Wait until this replica is the leader of the highest term."""
        core = self.machines[number].replica.core

        def leads() -> bool:
            return core.role is Role.LEADER and core.term == max(each.replica.core.term for each in self.machines)

        self.until(leads)
        return self.machines[number]

    def until(self, condition: Callable[[], bool], disk: SteppedDisk | None = None) -> None:
        """Tick until the condition holds. `disk` completes one job per tick."""
        for _ in range(TICKS_MAX):
            if condition():
                return
            if disk is not None and disk.waiting:
                disk.advance()
            self.tick()
        raise AssertionError("the condition never became true")


def put(key: bytes, value: bytes, session: int = 0, sequence: int = 0, floor: int = 0) -> Writes:
    return single(PUT, key, value, session, sequence, floor)


class ReplicaTestCase(SynchronousTestCase):
    def make(self, count: int, **tuning: Any) -> Group:
        group = Group(count, Tuning(tick_seconds=TICK_SECONDS, **tuning))
        self.addCleanup(self._shut_down, group)
        group.settle()
        return group

    def _shut_down(self, group: Group) -> None:
        for machine in group.machines:
            machine.replica.halt()
        group.clock.advance(0)  # A cycle that was already scheduled is now a no-op.
        self.assertEqual(group.clock.getDelayedCalls(), [], "a stopped replica leaves no timers")
