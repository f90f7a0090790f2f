"""Runs scenes that use real components instead of the simulator: a store on files, or one server.

A script drives the components, reports each step, and raises GuaranteeViolated if a check fails.
"""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.sim.trace.events import Kind, Lane, Trace, Violation

LEGEND = """\
Each line shows the time and an event; a step counts as one millisecond. A step that the store has completed is
acknowledged: the replica reports it as durable, and other replicas rely on that.
"""


class GuaranteeViolated(AssertionError):
    """A guarantee was violated. `reasons` holds the evidence."""

    def __init__(self, guarantee: str, *reasons: str) -> None:
        super().__init__(guarantee)
        self.guarantee = guarantee
        self.reasons = list(reasons)


class Sandbox:
    """A temporary directory, and the trace of what a script does in it."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path = path
        self.seed = seed
        self.step = 0
        self.trace = Trace(lambda: self.step * 1_000_000)
        self._lanes: dict[str, Lane] = {}

    def tell(self, text: str, kind: Kind = Kind.LOG, who: str = "store") -> None:
        """Add the next event to the trace."""
        self.step += 1
        if who not in self._lanes:
            self._lanes[who] = Lane(who)
            self.trace.lanes.append(self._lanes[who])
        self.trace.add(self._lanes[who], kind, text)


SandboxScript = Callable[[Sandbox], None]


def record_in_sandbox(script: SandboxScript, seed: int) -> tuple[Trace, Exception | None]:
    """Run a script. Return its trace, and the violation that stopped it, if any."""
    with TemporaryDirectory(prefix="madkv-scene-") as name:
        sandbox = Sandbox(Path(name), seed)
        trace = sandbox.trace
        try:
            script(sandbox)
        except GuaranteeViolated as error:
            trace.violation = Violation(error.guarantee, error.reasons, list(trace.events[-3:]))
            trace.add(None, Kind.VIOLATION, f"Violated guarantee: {error.guarantee}")
            return trace, error
        return trace, None
