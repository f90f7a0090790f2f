"""Count the elections of a simulated group under writes, while single links are reset and disks are slow.

No replica crashes, so few elections are needed: only a leader whose disk is slower than the others should yield.
"""

from collections.abc import Callable, Sequence
from random import Random

from madkv.replica.interfaces import Tuning
from madkv.wire.writes import PUT, single
from tools.common.entry_point import run_tool
from tools.common.options import Parser, whole
from tools.sim.group import Group
from tools.sim.world import Network, World

WRITE_SECONDS = 0.5
RESET_SECONDS = 0.3, 3.0
"""The range of intervals between resets. Each link is back before the next is reset."""
DISK_SECONDS = 10.0
"""How often the latency of one disk, or of all, changes."""
LATENCIES = 0.004, 0.004, 0.1, 1.0, 2.0


class SteadyNetwork(Network):
    """A network that draws no random numbers, so that additional messages do not change the replicas' timeouts."""

    def send(
        self, sender: int, to: int, arrive: Callable[[], None], size_bytes: int = 0, *, may_repeat: bool = True
    ) -> None:
        """Deliver a message after 2 ms."""
        self._world.later(0.002, arrive)


def count_elections(seed: int, replicas: int, seconds: float) -> tuple[int, int]:
    """Return the number of candidacies after the first election, and the number of resets."""
    world, faults = World(seed), Random(seed)  # The faults do not depend on what the replicas draw.
    group = Group(world, SteadyNetwork(world), replicas, Tuning())

    def write() -> None:
        if (leader := group.leader) is not None and leader.replica is not None:
            leader.replica.propose(single(PUT, b"k", b"v"), lambda outcome: None)
        world.later(WRITE_SECONDS, write)

    def reset() -> None:
        world.counts["link reset"] += 1
        group.connections.close(*faults.sample(group.machines, 2))
        world.later(faults.uniform(*RESET_SECONDS), reset)

    def change_disks() -> None:
        latency = faults.choice(LATENCIES)
        for machine in faults.sample(group.machines, faults.choice((1, replicas))):
            machine.disk.delay_min = machine.disk.delay_max = latency  # constant, so that versions are comparable
        world.later(DISK_SECONDS, change_disks)

    def campaigns() -> int:
        return sum(machine.replica.core.campaigns for machine in group.machines if machine.replica)

    for machine in group.machines:
        machine.start()
    while group.leader is None:
        world.step()
    before, end = campaigns(), world.now + seconds
    for start in (write, reset, change_disks):
        start()
    while world.now < end:
        world.step()
    return campaigns() - before, world.counts["link reset"]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    parser = Parser(prog="./justw sim::elections", description=__doc__)
    parser.add_argument("--minutes", type=whole, default=60, help="simulated time (default: %(default)s)")
    parser.add_argument("--rf", type=int, choices=range(2, 10), default=3, help="replicas (default: %(default)s)")
    parser.add_argument("--seed", type=whole, default=1, help="(default: %(default)s)")
    options = parser.parse_args(argv)
    elections, resets = count_elections(options.seed, options.rf, 60 * options.minutes)
    print(f"simulated minutes: {options.minutes:,}; links reset: {resets:,}; elections: {elections:,}")
    return 0


if __name__ == "__main__":
    run_tool("madkv elections", main)
