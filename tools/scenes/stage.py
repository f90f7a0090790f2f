"""A stage for stories that are no simulations: about a store on files, or about one server.

A play is a function that does something with real parts, tells what it does, and raises Broken for a broken promise.
"""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.trace.events import Break, Kind, Lane, Story

LEGEND = """\
A line has the time, and what happens then. Each step counts for a millisecond. When a store has ended a step, that is
acknowledged: its replica tells others that it is on its disk, and they count on it.
"""


class Broken(AssertionError):
    """A promise is broken."""

    def __init__(self, promise: str, *reasons: str) -> None:
        super().__init__(promise)
        self.promise = promise
        self.reasons = list(reasons)


class Stage:
    """A directory, and the story of what happens there."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path = path
        self.seed = seed
        self.step = 0
        self.story = Story(lambda: self.step * 1_000_000)
        self._lanes: dict[str, Lane] = {}

    def tell(self, text: str, kind: Kind = Kind.LOG, who: str = "store") -> None:
        """The next thing happens."""
        self.step += 1
        if who not in self._lanes:
            self._lanes[who] = Lane(who)
            self.story.lanes.append(self._lanes[who])
        self.story.add(self._lanes[who], kind, text)


TestedPlay = Callable[[Stage], None]


def record_tested(play: TestedPlay, seed: int) -> tuple[Story, Exception | None]:
    """Return the story of a play, and what ended it early."""
    with TemporaryDirectory(prefix="madkv-story-") as name:
        stage = Stage(Path(name), seed)
        story = stage.story
        try:
            play(stage)
        except Broken as error:
            story.broken = Break(error.promise, error.reasons, list(story.events[-3:]))
            story.add(None, Kind.BROKEN, f"Broken promise: {error.promise}")
            return story, error
        return story, None
