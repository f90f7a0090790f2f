"""Simulates a spread store whose machines are in zones, while labels change, a disk runs low and whole zones fail.

Whenever the faults stop, the moves must end, and each group must survive the loss of any one zone if some choice of
voters does. The check tries every choice. It knows only the operator's labels and the voters that Raft has committed.
"""

from collections import Counter
from collections.abc import Collection
from itertools import combinations, product
from pathlib import Path
from typing import Any
from unittest.mock import patch

from madkv.limits import MIB
from madkv.machine.data_directory import DataDirectory
from madkv.manager.disks import FREE_BYTES_MIN, OVERHEAD_BYTES_MAX, SPREADING_SHARE
from madkv.model.spread import REPAIR_SECONDS_MIN
from tools.sim.machines.hosts import Host
from tools.sim.machines.simulation import Faults
from tools.sim.machines.spread import SETTLED_SECONDS_MAX, SpreadSimulation

LAYOUTS = "aabc", "aabc", "aabc", "aabb", "aabbc", "aabbc", "aaabc", "aabcd", "aabbcc", "aaabbc", "aaaabc"
"""Each letter is a machine's zone."""
FILE_BYTES = OVERHEAD_BYTES_MAX
"""The disk space that each replica of a partition takes."""
LOW_DISK_FILES = 1.05, 1.25, 1.5, 2.1, 2.5
"""The capacities of a low disk, in such files."""
QUIET_SECONDS = 4.0
"""The moves have ended if the managers change nothing for this long."""
MUST_HAPPEN = tuple(
    f"machines: {each}"
    for each in (
        *("label added", "label changed", "label removed", "low disk", "zone down", "zone cut off", "drained"),
        *("served without a zone", "repaired without a zone", "lost for good", "published", "settled"),
        *("settled with unequal zones", "settled with an unlabelled machine", "settled with five copies"),
        *("a partition survives any zone", "the managers survive any zone", "no voters would survive"),
        "a low disk prevents survival",
    )
)


def file_bytes(directory: DataDirectory) -> dict[int, int]:
    """Stand in for `DataDirectory.file_bytes`, since a simulated store has no file."""
    return dict.fromkeys(directory.partitions(with_store=True), FILE_BYTES)


class ZoneSimulation(SpreadSimulation):
    """One simulated run."""

    founding_counts = (3,)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        rng = self.world.rng
        self._layout = list(rng.choice(LAYOUTS))
        if rng.random() < 0.4:  # Otherwise the machines join zone by zone.
            rng.shuffle(self._layout)
        self._copy_count = 5 if len(self._layout) >= 5 and rng.random() < 0.2 else 3
        self._is_labelled_late = rng.random() < 0.25
        self._labels: dict[Host, str] = {}
        self._low_disks: dict[Path, int] = {}  # the capacity in bytes, by the data directory

    def _run(self) -> None:
        with patch.object(DataDirectory, "file_bytes", file_bytes):
            super()._run()

    def _grow(self) -> None:
        rng = self.world.rng
        self._call(1)  # Clients that never pause would take most of the time.
        self._wish(copies=3, repair_seconds=REPAIR_SECONDS_MIN)
        if rng.random() < 0.3:
            self._split()
        while len(self.hosts) < len(self._layout):
            self._add_host()
            self._run_for(rng.uniform(0, 1))
        self._until(lambda: "" if self._is_formed else "the store has not grown")
        self._wish(copies=self._copy_count, repair_seconds=REPAIR_SECONDS_MIN)
        if self._is_labelled_late:
            for host, zone in zip(self.hosts, self._layout, strict=True):
                self._restart_in(host, zone)
                self._run_for(rng.uniform(0, 1))
        events: Faults = {self._relabel: 4, self._shrink_disk: 3, self._lose_zone: 2, self._split: 2, self._retire: 1}
        faults: Faults = {self._crash: 3, self._crash_all: 1, self._cut_off: 2, self._fill_disk: 1}
        for _ in range(rng.choice((1, 2, 2, 3))):
            self._inject(events)
            self._call(2)
            if rng.random() < 0.3:
                self._inject(faults)
            self._run_for(rng.uniform(0, 2))

    def _finish(self) -> None:
        self._settle()
        super()._finish()

    # --- The operator -------------------------------------------------------------------------------------------------

    def _add_host(self) -> None:
        zone = "" if self._is_labelled_late else self._layout[len(self.hosts)]
        super()._add_host()
        self._labels[self.hosts[-1]] = zone

    def _options(self, host: Host) -> dict[str, Any]:
        return super()._options(host) | {"zone": self._labels[host]}

    def _relabel(self) -> None:
        host = self.world.rng.choice(self._live)
        self._restart_in(host, self.world.rng.choice([each for each in (*"abc", "") if each != self._labels[host]]))

    def _restart_in(self, host: Host, zone: str) -> None:
        if self._labels[host]:
            self._fault("label changed" if zone else "label removed", f"{host} {zone}")
        else:
            self._fault("label added", f"{host} {zone}")
        self._labels[host] = zone
        self._take_down(host)

    @property
    def _has_spare_machine(self) -> bool:
        return len(self._live) - len(self._low_disks) > self._copy_count

    def _retire(self) -> None:
        """Remove a machine, which may be lost already."""
        if not self._has_spare_machine:
            return
        self._settle()
        rng = self.world.rng
        host = rng.choice(self._live)
        number = self._number_of(host)
        if rng.random() < 0.5:
            self._fault("lost for good", host)
            self._gone.add(host)
            self._by_hand[host] = None
            host.kill()
        self._wish(drain=number)
        self._is_calm = False
        self._until(lambda: "" if host in self._gone else f"{host} is not removed", SETTLED_SECONDS_MAX)

    # --- Faults -------------------------------------------------------------------------------------------------------

    def _shrink_disk(self) -> None:
        if self._has_spare_machine:
            host = self.world.rng.choice(self._live)
            files = self.world.rng.choice(LOW_DISK_FILES)
            self._fault("low disk", f"{host} has room for {files} replicas")
            self._low_disks[host.root] = int(files * FILE_BYTES)

    def _free_bytes(self, root: Path) -> int:
        free_bytes = super()._free_bytes(root)
        if not free_bytes or root not in self._low_disks:
            return free_bytes
        return max(0, self._low_disks[root] - sum(file_bytes(DataDirectory(root)).values()))

    def _lose_zone(self) -> None:
        """Stop or isolate a zone of a settled store. If each group keeps a majority, the clients must be served."""
        self._settle()
        rng = self.world.rng
        zone = self._labels[rng.choice(self._live)]
        lost = [host for host in self._live if self._labels[host] == zone]
        others = [host for host in self._live if host not in lost]
        before = self._voters()
        returns_at = self.world.now + rng.choice((2, REPAIR_SECONDS_MIN + 1, REPAIR_SECONDS_MIN + 5))
        if rng.random() < 0.5:
            self._fault("zone cut off", zone)
            self.internet.cut |= {frozenset((one.ip, other.ip)) for one, other in product(lost, others)}
        else:
            self._fault("zone down", zone)
            for host in lost:
                host.kill()
        if all(2 * len(voters.intersection(others)) > len(voters) for voters in before.values()):
            self._call(1)
            self._until(lambda: "" if all(each.is_done for each in self._loops) else f"calls wait for zone {zone}")
            self._note("served without a zone", zone)
        self._run_for(max(0, returns_at - self.world.now))
        if self._voters() != before:
            self._note("repaired without a zone", zone)
        self._is_calm = False
        self._heal()
        for host in lost:
            self.world.later(rng.uniform(0, 1), self._start, host)

    # --- Checks -------------------------------------------------------------------------------------------------------

    def _settle(self) -> None:
        """Stop the faults, and wait until the voters are spread and stay where they are."""
        self._calm_down()
        deadline = self.world.now + SETTLED_SECONDS_MAX
        epoch = None
        while epoch != self._state.epoch or self._why_unsettled():
            assert self.world.now < deadline, "the moves do not end"
            self._until(self._why_unsettled, SETTLED_SECONDS_MAX)
            epoch = self._state.epoch
            self._run_for(QUIET_SECONDS)
        self._count_circumstances()

    def _voters(self) -> dict[str, set[Host]]:
        """Return the machines that vote in each group."""
        hosts = {self._number_of(host): host for host in self._live}
        latest = {group.name: group.voters[1] for group in self._checks.groups.values()}
        return {name: {hosts[each.replica] for each in voters} for name, voters in latest.items()}

    def _why_unsettled(self) -> str:
        if why := super()._why_unsettled():
            return why
        labels = {self._number_of(host): self._labels[host] for host in self._live}
        if self._state.zones != {number: zone for number, zone in labels.items() if zone}:
            return f"the managers have the labels {self._state.zones}, not {labels}"
        latest = {group.name: group.voters[1] for group in self._checks.groups.values()}
        for name, members in latest.items():
            if len(members) not in (3, 5) or any(each.replica not in labels for each in members):
                return f"{name} has the voters {sorted(each.replica for each in members)}"
        for name, voters in self._voters().items():
            takers = [host for host in self._live if name == "m" or self._has_room(host)]
            if not self._survives(voters) and self._could_survive(name, voters, takers):
                return f"{name} depends on one zone: {sorted(map(self._number_of, voters))} vote among {labels}"
        return ""

    def _is_even(self, counts: dict[Host, int]) -> bool:
        """Only the machines of one zone need to have equal numbers of replicas, and only if their disks are large."""
        pairs = combinations([host for host in counts if host.root not in self._low_disks], 2)
        return all(abs(counts[a] - counts[b]) < 2 for a, b in pairs if self._labels[a] == self._labels[b])

    def _survives(self, voters: Collection[Host]) -> bool:
        votes = Counter(self._labels[host] or host for host in voters)
        return 2 * max(votes.values()) < len(voters)

    def _could_survive(self, group: str, voters: set[Host], takers: list[Host]) -> bool:
        """Return whether any choice of voters survives. No vote needs to move to a machine whose zone is unknown."""
        candidates = voters.union(host for host in takers if self._labels[host])
        counts = {len(voters)}
        if group == "m" and all(self._labels[host] for host in self._live):
            counts.add(self._copy_count)
        return any(self._survives(choice) for count in counts for choice in combinations(candidates, count))

    def _has_room(self, host: Host) -> bool:
        free_bytes = self._free_bytes(host.root) - MIB  # The pairs take less than that.
        kept_bytes = SPREADING_SHARE * self._low_disks.get(host.root, 0)
        return free_bytes >= max(FREE_BYTES_MIN, FILE_BYTES + kept_bytes)

    def _count_circumstances(self) -> None:
        sizes = Counter(self._labels[host] for host in self._live)
        self._note("settled", dict(sizes))
        if sizes.pop("", 0):
            self._note("settled with an unlabelled machine", "")
        if len(set(sizes.values())) > 1:
            self._note("settled with unequal zones", "")
        if self._copy_count == 5:
            self._note("settled with five copies", "")
        for name, voters in self._voters().items():
            if self._survives(voters):
                self._note("the managers survive any zone" if name == "m" else "a partition survives any zone", name)
            elif self._could_survive(name, voters, self._live):
                self._note("a low disk prevents survival", name)
            else:
                self._note("no voters would survive", name)
