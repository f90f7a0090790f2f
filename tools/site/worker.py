"""The functions that page/worker.js calls in the browser.

Each takes a request as JSON and a function that reports progress, and returns JSON with a `result` or an `error`.
They import MadKV only when they are called, because an exercise must patch one of its files first.
"""

import io
import json
import time
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from tools.common.transcript import Progress
from tools.sim.logs import silence_logs

if TYPE_CHECKING:
    from tools.lab.replayer import Replayer
    from tools.sim.trace.events import Trace

Report = Callable[[str], None]
REPORT_PAUSE_NS = 200_000_000


@cache
def _replayer() -> "Replayer":
    from tools.lab.replayer import Replayer

    silence_logs()
    return Replayer()


def answer_laboratory(request: str, report: Report) -> str:
    """Answer a request of the laboratory's page. It has the `path` and the fields that the local server would get."""
    from tools.lab.session import BadSession

    fields = json.loads(request)
    try:
        body = _replayer().respond(fields["path"], lambda name: str(fields.get(name, "")).encode(errors="replace"))
    except BadSession as error:
        return json.dumps({"error": str(error)})
    return json.dumps({"error": "not found"} if body is None else {"result": body})


class _PageProgress(Progress):
    """Sends the progress of a search to the page."""

    def __init__(self, report: Report) -> None:
        super().__init__()
        self.due_ns, self._report = 0, report

    def show(self, text: str) -> None:
        self.due_ns = time.monotonic_ns() + REPORT_PAUSE_NS
        self._report(text)

    def clear(self) -> None:
        pass


def check_answer(request: str, report: Report) -> str:
    """Check the `source` of an answer to the exercise `name`. This patches MadKV, so a worker can do it only once."""
    from tools.exercises.exercise import HERE, Exercise

    report("loading MadKV")
    fields = json.loads(request)
    exercise = Exercise.load(HERE / f"{fields['name']}.toml")
    rule = exercise.patch(HERE.parents[1])

    from tools.exercises.answer import Answer, AnswerFailed
    from tools.exercises.search import search
    from tools.sim.trace.page import page_of
    from tools.sim.trace.text import ending_of

    result: dict[str, object] = {"isAccepted": False}

    def keep_trace(trace: "Trace", title: str) -> None:
        result["trace"] = page_of(trace, title)
        print(*ending_of(trace), sep="\n")

    path = Path(f"{exercise}.py")
    path.write_text(fields["source"], encoding="utf-8", errors="replace")
    report("trying examples")
    with redirect_stdout(io.StringIO()) as output:
        try:
            if search(Answer(exercise, path), None, keep_trace, _PageProgress(report)) == 0:
                result["isAccepted"] = True
                print(exercise.comparison(rule))
        except AnswerFailed as error:
            print(error)
    return json.dumps({"result": result | {"text": _shorten(output.getvalue())}})


def _shorten(text: str, characters_max: int = 20_000) -> str:
    """Keep the end, which has the verdict. An answer that prints is called thousands of times."""
    return text if len(text) <= characters_max else "…" + text[-characters_max:]
