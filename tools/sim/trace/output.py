"""Runs a simulation with a recorder, and prints its trace as text or writes it as a page."""

from argparse import ArgumentParser
from pathlib import Path
from typing import Any

from tools.sim.trace.events import Trace
from tools.sim.trace.page import page_of
from tools.sim.trace.recorder import Recorder, Simulation
from tools.sim.trace.text import LEGEND, ending_of, lines_of
from tools.sim.trace.violations import judge


def add_options(parser: ArgumentParser) -> None:
    """Add the options that `tell` reads."""
    parser.add_argument(
        "--detail", choices=("story", "messages"), default="story", help="messages: print each message (default: story)"
    )
    parser.add_argument(
        "--page", choices=("yes", "no"), default="no", help="write the trace as an HTML page (default: no)"
    )


def record(simulation: Simulation, seed: int) -> tuple[Trace, Exception | None]:
    """Run a simulation. Return its trace, and the exception if it failed."""
    recorder = Recorder(simulation)
    try:
        simulation.run(seed)
    except Exception as error:
        trace = recorder.end()
        judge(trace, error, simulation.history)
        return trace, error
    return recorder.end(), None


def tell(trace: Trace, title: str, name: str, options: Any, legend: str = LEGEND) -> None:
    """Print a trace, or write it to a page named after `name` in the working directory."""
    if options.page == "yes":
        path = Path(f"replay-{name}.html")
        path.write_text(page_of(trace, title), encoding="utf-8")
        print(f"open {path.resolve()} in a browser")
    else:
        print(legend)
        for line in lines_of(trace, with_messages=options.detail == "messages"):
            print(line)
    for line in ending_of(trace):
        print(line)
