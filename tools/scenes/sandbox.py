"""A stage for stories that are no simulations: about a store on files, or about one server.

A play is a function that does something with real parts, tells what it does, and raises Broken for a broken promise.
"""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.trace.events import Kind, Lane, Trace, Violation

LEGEND = """\
A line has the time, and what happens then. Each step counts for a millisecond. When a store has ended a step, that is
acknowledged: its replica tells others that it is on its disk, and they count on it.
"""


class GuaranteeViolated(AssertionError):
    """A promise is broken."""

    def __init__(self, promise: str, *reasons: str) -> None:
        super().__init__(promise)
        self.promise = promise
        self.reasons = list(reasons)


class Sandbox:
    """A directory, and the story of what happens there."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path = path
        self.seed = seed
        self.step = 0
        self.trace = Trace(lambda: self.step * 1_000_000)
        self._lanes: dict[str, Lane] = {}

    def tell(self, text: str, kind: Kind = Kind.LOG, who: str = "store") -> None:
        """The next thing happens."""
        self.step += 1
        if who not in self._lanes:
            self._lanes[who] = Lane(who)
            self.trace.lanes.append(self._lanes[who])
        self.trace.add(self._lanes[who], kind, text)


SandboxScript = Callable[[Sandbox], None]


def record_in_sandbox(script: SandboxScript, seed: int) -> tuple[Trace, Exception | None]:
    """Return the story of a play, and what ended it early."""
    with TemporaryDirectory(prefix="madkv-story-") as name:
        sandbox = Sandbox(Path(name), seed)
        trace = sandbox.trace
        try:
            script(sandbox)
        except GuaranteeViolated as error:
            trace.broken = Violation(error.promise, error.reasons, list(trace.events[-3:]))
            trace.add(None, Kind.BROKEN, f"Broken promise: {error.promise}")
            return trace, error
        return trace, None
