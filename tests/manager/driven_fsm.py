"""A manager's state machine whose operations are driven by the test."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Rejected
from madkv.manager.initial_ranges import initial_ranges
from madkv.manager.placement import ClusterFSM
from madkv.model.addresses import Address
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.state.operations import (
    BootstrapCluster,
    FillManager,
    Join,
    Operation,
    Outcome,
    Promote,
    RaiseLevel,
    Register,
)


def disk(name: str) -> bytes:
    return name.encode().ljust(16, b".")


def addresses(count: int) -> tuple[tuple[str, int], ...]:
    return tuple(("127.0.0.1", 3777 + number) for number in range(count))


def managers(count: int) -> Configuration:
    return Configuration(frozenset(Member(replica, disk(f"m{replica}")) for replica in range(count)))


class DrivenFSM:
    """A ClusterFSM that checks after every operation that its rows restore the same state."""

    def __init__(self, rf: int = 3, partitions: int = 2, manager_count: int = 3) -> None:
        self.fsm = ClusterFSM()
        self.rows: dict[bytes, bytes] = {}
        self.ports = tuple(3700 + replica for replica in range(rf)) if rf > 1 else ()
        self.settings = Settings(rf, addresses(rf * partitions))
        self.found = BootstrapCluster(self.settings, managers(manager_count), initial_ranges(partitions))
        assert self.apply(self.found) is None

    def apply(self, operation: Operation) -> Outcome:
        outcome = self.fsm.apply(self.fsm.last_applied + 1, 7, operation)
        for key, row in self.fsm.take_changes().items():
            if row is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = row
        again = ClusterFSM()
        again.restore(again.decode_rows(self.rows.items()), self.fsm.last_applied)
        assert vars(again) == vars(self.fsm)
        return outcome

    def register(self, partition: int, replica: int, on: str = "", **other: Any) -> Outcome:
        name = on or f"{partition}.{replica}"
        return self.apply(Register(partition, replica, disk(name), other.pop("ports", self.ports), **other))

    def register_all(self, partition: int) -> None:
        for replica in range(self.settings.rf):
            assert self.register(partition, replica) is None

    def refused(self, outcome: Outcome) -> str:
        assert isinstance(outcome, Rejected), outcome
        return str(outcome)


def at(number: int) -> Address:
    return f"10.0.0.{number}", 3777


def caught_up(standbys: list[Member]) -> Configuration:
    return Configuration(frozenset(), frozenset(standbys))


class GrowingTestCase(SynchronousTestCase):
    """A cluster that machines join."""

    def begin(self, **shape: Any) -> None:
        """Bootstrap a cluster for the machines `kv1`, `kv2` and so on to join."""
        self.group = DrivenFSM(**shape)
        self.group.apply(RaiseLevel(4))
        for partition in range(self.group.settings.partitions):
            self.group.register_all(partition)

    def setUp(self) -> None:
        self.begin(rf=1, partitions=2, manager_count=1)

    @property
    def groups(self) -> tuple[int, ...]:
        return (*range(self.group.settings.partitions), MANAGERS)

    def join(self, *numbers: int) -> None:
        for number in numbers:
            self.assertIsNone(self.group.apply(Join(disk(f"kv{number}"), at(number))))
            self.assertEqual(self.group.fsm.number_of(disk(f"kv{number}")), number)

    def refusal(self, operation: Any) -> str:
        rows = dict(self.group.rows)
        why = self.group.refused(self.group.apply(operation))
        self.assertEqual(self.group.rows, rows)
        return why

    def promote(self, *numbers: int) -> None:
        """Promote these caught-up standbys, and report their promotion to the managers."""
        for partition in self.groups:
            ready = [Member(number, disk(f"kv{number}")) for number in numbers]
            promote = self.group.fsm.to_change(partition, caught_up(ready))
            self.assertEqual(promote, Promote(partition, numbers))
            assert promote is not None
            self.assertIsNone(self.group.apply(promote))
            self.vote(partition, *numbers)

    def vote(self, partition: int, *numbers: int) -> None:
        for number in numbers:
            on = disk(f"kv{number}")
            is_manager = partition == MANAGERS
            operation = FillManager(number, on, True) if is_manager else Register(partition, number, on, (), True)
            self.assertIsNone(self.group.apply(operation))
