"""Maps a seed to its simulation, and runs it."""

import os
import sys
import traceback
from typing import Any

from twisted.logger import globalLogBeginner

from tools.sim.cluster_simulation import ClusterSimulation
from tools.sim.coordination import CoordinationSimulation
from tools.sim.group_simulation import GroupSimulation, Outcome
from tools.sim.growth import GrowthSimulation
from tools.sim.liveness import LivenessSimulation
from tools.sim.machine_simulation import MachineSimulation

CLUSTER_EVERY = 3
LIVENESS_EVERY = 9
MACHINES_FIRST = 10**9
"""The seeds from this one on simulate machines of `madkv start`."""


def checks_liveness(seed: int) -> bool:
    """Return whether a seed runs the liveness check."""
    return seed % LIVENESS_EVERY == LIVENESS_EVERY - 1


def simulation_for(seed: int) -> GroupSimulation | ClusterSimulation | MachineSimulation:
    """Return the simulation for a seed.

    One seed in three simulates a whole cluster. A third of those add locks and transactions, another third joining
    machines. One further seed in nine checks liveness under contention.
    """
    if seed >= MACHINES_FIRST:
        return MachineSimulation(seed)
    if checks_liveness(seed):
        return LivenessSimulation(seed)
    if seed % CLUSTER_EVERY:
        return GroupSimulation(seed)
    return (ClusterSimulation, CoordinationSimulation, GrowthSimulation)[seed // CLUSTER_EVERY % 3](seed)


def attempt(seed: int) -> Outcome | tuple[int, str]:
    """Run one seed. Return its outcome, or the seed and a description of the failure."""
    try:
        return simulation_for(seed).run(seed)
    except Exception as error:
        where = traceback.extract_tb(error.__traceback__)[-1]
        return seed, f"{type(error).__name__}: {error} ({os.path.basename(where.filename)}:{where.lineno})"


def silence_logs() -> None:
    """Suppress log output, and warnings about the generators of killed processes.

    The simulation watches the log for failures itself.
    """
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)

    def unraisable(what: Any) -> None:
        if "GeneratorExit" not in str(what.exc_value):
            sys.__unraisablehook__(what)

    sys.unraisablehook = unraisable
