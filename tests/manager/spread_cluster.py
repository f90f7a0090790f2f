"""A real manager of a spread store. Its machines and their groups are models that register when the test says so."""

from collections import Counter
from itertools import count
from typing import Any

import attrs

from madkv.levels import LATEST
from madkv.limits import MIB
from madkv.manager.handlers import Handlers
from madkv.model.addresses import Address
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.state.operations import Join, Move, RaiseLevel
from madkv.wire import codec, structured
from madkv.wire.boxes import Box
from madkv.wire.registration import Assignment, RegisterRequest
from tools.fixtures.managers import ME, Manager

ROUND_SECONDS = 5.0
"""Longer than between real registrations, but too short for a machine to count as silent."""
ROUNDS_MAX = 200


def at(number: int) -> Address:
    return f"10.0.0.{number}", 3777


@attrs.define
class Server:
    """A replica's directory on its machine."""

    disk: bytes
    has_store: bool = False


class SpreadCluster(Manager):
    """A store of one partition, in which every machine holds everything until the test calls `command`."""

    def __init__(self, machines: int) -> None:
        self.now = 0.0
        super().__init__(Settings.of_machine(at(0), 1), Configuration(frozenset({ME})))
        self.servers = {(0, 0): Server(ME.disk)}
        self.committed: dict[int, Configuration] = {}
        """The configuration that each group has committed."""
        self.silent: set[int] = set()
        self.full: set[int] = set()
        """The machines without free disk space."""
        self.stalled: set[int] = set()
        """The partitions whose groups commit no change of their members."""
        self.lags: dict[tuple[int, int], int] = {}
        """By how many entries some standbys lag, by their partition and machine. The others catch up at once."""
        self._disks = (b"%016d" % each for each in count(1))
        self.found().apply(RaiseLevel(LATEST))
        self.apply(Move(((MANAGERS, 0, at(0)),)))
        self.round()
        for _ in range(machines - 1):
            self.join()
        self.settle()

    def handlers_on(self, replica: Any) -> Handlers:
        return Handlers(attrs.evolve(super().handlers_on(replica).context, is_machine=True, seconds=lambda: self.now))

    @property
    def machines(self) -> list[int]:
        return list(self.fsm.replicas(MANAGERS))

    def join(self) -> None:
        number, disk = len(self.machines), next(self._disks)
        assert self.apply(Join(disk, at(number))) is None
        if self.fsm.spread is None:
            self.servers[0, number] = Server(disk)
        self.handlers.spreader.reports.note_joined(number)

    # --- Requests -----------------------------------------------------------------------------------------------------

    def command(self, **fields: Any) -> Box:
        """Send the operator's Spread command."""
        box: Box = self.client.call(codec.SPREAD, codec.fields(**fields))
        return box

    def _register(self, place: tuple[int, int], server: Server, **report: Any) -> Box:
        cluster = self.fsm.cluster * server.has_store
        request = RegisterRequest(cluster, *place, server.disk, 3777, 3777, "", 1, at(place[1]), **report)
        box: Box = self.client.call(codec.REGISTER, structured.encode(request))
        return box

    def register_machine(self, number: int, **report: Any) -> Assignment:
        report.setdefault("free_bytes", 0 if number in self.full else 1000 * MIB)
        manager = Server(self.fsm.slots[MANAGERS, number].disk, has_store=True)
        return assignment_in(self._register((MANAGERS, number), manager, **report))

    def register_server(self, partition: int, number: int, **report: Any) -> Box:
        server = self.servers[partition, number]
        has_vote = partition in self.committed and Member(number, server.disk) in self.committed[partition].voters
        return self._register((partition, number), server, has_vote=has_vote, **report)

    def register_leader(self, partition: int, **report: Any) -> Assignment:
        """Register as a group's leader, whose standbys have caught up unless they are silent or in `lags`."""
        committed = self.committed[partition]
        silent = frozenset(each for each in committed.learners if each.replica in self.silent)
        lags = {each.replica: self.lags.get((partition, each.replica), 0) for each in committed.learners}
        caught_up = frozenset(each for each in committed.learners - silent if not lags[each.replica])
        members = {"ready": Configuration(committed.voters, caught_up)}
        members["silent"] = Configuration(frozenset(), silent)
        learners = {number: (lag, 0) for number, lag in lags.items()}
        report = {"epoch": self.fsm.epoch, "learners": learners, **members, **report}
        return assignment_in(self.register_server(partition, self._live_voters(partition)[0], **report))

    def _live_voters(self, partition: int) -> list[int]:
        return [number for number in sorted(self.voters(partition)) if number not in self.silent]

    # --- Rounds -------------------------------------------------------------------------------------------------------

    def round(self) -> None:
        """Let every machine, server and leader register once, and follow its response."""
        self.now += ROUND_SECONDS
        for number in self.machines if self.fsm.spread else ():
            for partition in self.register_machine(number).vacant if self._is_up(number) else ():
                self.servers.setdefault((partition, number), Server(next(self._disks)))
        for place in sorted(self.servers):
            if self._is_up(place[1]):
                self._follow(place, self.register_server(*place))
        for partition in sorted(self.committed):
            if 2 * len(self._live_voters(partition)) > len(self.voters(partition)):
                wanted = self.register_leader(partition).wanted
                if partition not in self.stalled and partition in self.fsm.first_configurations:
                    self._commit(partition, wanted)
            if partition not in self.fsm.first_configurations:  # a discarded target
                del self.committed[partition]

    def _is_up(self, number: int) -> bool:
        return number not in self.silent

    def _follow(self, place: tuple[int, int], response: Box) -> None:
        partition, number = place
        if b"dropped" in response:
            member = Member(number, self.servers.pop(place).disk)
            if partition < self.fsm.partitions:
                assert member not in self.committed[partition].voters, f"the voter s{partition}.{number} is dropped"
            elif partition not in self.fsm.first_configurations:
                self.committed.pop(partition, None)
        elif (first := assignment_in(response).first) is not None:
            self.servers[place].has_store = True
            self.committed.setdefault(partition, first)

    def _commit(self, partition: int, wanted: Configuration) -> None:
        before = self.committed[partition].voters
        assert len(wanted.voters) >= min(3, len(before)), f"s{partition} shrinks from {before} to {wanted}"
        assert before & wanted.voters, f"s{partition} exchanges all its voters at once"
        self.committed[partition] = wanted

    def rounds(self, seconds: float) -> None:
        for _ in range(int(seconds / ROUND_SECONDS)):
            self.round()

    def settle(self) -> None:
        """Go on until a few rounds have changed nothing."""
        quiet = 0
        for _ in range(ROUNDS_MAX):
            before = self.fsm.last_applied
            self.round()
            quiet = quiet + 1 if self.fsm.last_applied == before else 0
            if quiet == 2:
                return
        raise AssertionError(f"the replicas keep moving: {self.layout()}")

    def begin_attempt(self) -> int:
        """Ask for a new attempt as the source's leader, and return its epoch."""
        return self.register_leader(self.fsm.source, attempt=self.fsm.epoch).attempt

    def split(self, key: bytes) -> None:
        self.command(split=key)
        self.settle()
        self.register_leader(self.fsm.partitions, handed_over=self.begin_attempt())
        assert self.fsm.spread.splits[-1] == key
        self.settle()

    # --- Queries ------------------------------------------------------------------------------------------------------

    def voters(self, partition: int) -> set[int]:
        return {member.replica for member in self.committed[partition].voters}

    def layout(self) -> list[set[int]]:
        """Return the machines that have a slot, for each partition that owns keys."""
        return [set(self.fsm.replicas(partition)) for partition in range(self.fsm.partitions)]

    def load(self) -> Counter[int]:
        """Return the number of replicas on each machine."""
        return Counter(number for numbers in self.layout() for number in numbers)


def spread_cluster(machines: int, *splits: bytes, copies: int = 3) -> SpreadCluster:
    """Return a settled store with these splits."""
    cluster = SpreadCluster(machines)
    assert b"_error" not in cluster.command(copies=copies, repair_seconds=30)
    cluster.settle()
    for key in splits:
        cluster.split(key)
    return cluster


class ClusterWithDisks(SpreadCluster):
    """Its machines have disks of these sizes, on which a replica takes the size of its partition. All are in MiB."""

    def __init__(self, disks, *splits):
        self.disks, self.sizes, self.moves = disks, {}, 0
        self.is_filling = True
        """Whether new replicas receive their data."""
        super().__init__(len(disks))
        self.command(copies=3, repair_seconds=30)
        self.settle()
        for key in splits:
            self.split(key)
        self.moves = 0

    def files(self, number):
        held = [each for each, n in self.servers if n == number and (self.is_filling or n in self.voters(each))]
        return {each: self.sizes.get(each, 0) * MIB for each in held}

    def free(self, number):
        return self.disks[number] * MIB - sum(self.files(number).values())

    def register_machine(self, number, **report):
        files = self.files(number)
        return super().register_machine(number, free_bytes=max(0, self.free(number)), files=files, **report)

    def register_leader(self, partition, **report):
        before = len(self.fsm.slots)
        assignment = super().register_leader(partition, size=self.sizes.get(partition, 0) * MIB, **report)
        self.moves += max(0, len(self.fsm.slots) - before)
        return assignment

    @property
    def to_split(self):
        return self.handlers.spreader.facts().get("to_split")


def assignment_in(response: Box) -> Assignment:
    return structured.take_response(Assignment, response)
