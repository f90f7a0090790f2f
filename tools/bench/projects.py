"""Definitions of the project reports: their runs, their plots and the service each run targets.

To add a project, add an entry to `PROJECTS` and its text to `tools/bench/prose/`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Literal, NamedTuple

import attrs

from tools.bench.results import Phase, parse_results, read_log
from tools.common.checkout import ROOT
from tools.course.facts import read_facts

SIZES = (1, 3, 5)
"""Number of servers in project 2, or of replicas in project 3."""
CLIENTS = (1, 10, 20, 30)

TOOLS = {"testcase": "tools.course.testcase", "fuzz": "tools.course.fuzz", "bench": "tools.bench.run"}
_DIRECTORIES = {"testcase": "tests", "fuzz": "fuzz", "bench": "bench"}
_ORIGIN = re.compile(r"# MadKV \S+, revision (\S+), checkout (.+)$", re.MULTILINE)
"""Matches the line written by `tools.common.checkout.origin`."""
_FUZZ_VERDICT = re.compile(r"Fuzz testing result: (PASSED|FAILED)\b")
_VERDICT = re.compile(r"\b(PASSED|FAILED)\b[^\w\n]*\Z")
"""Matches a testcase's verdict, at the end of the last line."""


class Size(NamedTuple):
    """Cluster dimensions."""

    partitions: int
    rf: int | None
    """None in project 2."""
    managers: int = 1


@attrs.frozen
class Configuration:
    """One run that a report needs, named after its log: `test1`, `fuzz-3-yes`, `bench-10-a`."""

    module: str
    kind: Literal["testcase", "fuzz", "bench"]
    arguments: tuple[str, ...]
    """Arguments of the default recipe for this kind, which also name the log."""
    cluster: Size | None = None
    """Cluster to run against; None in project 1, or if the tool starts its own."""
    recipe: tuple[str, ...] = ()
    """Recipe and arguments, if they differ from the default for this kind."""
    tool: tuple[str, ...] = ()
    """Tool and arguments, if they differ from the default for this kind."""

    @property
    def name(self) -> str:
        """The log's name, which the report text also uses to refer to it."""
        return f"test{self.arguments[0]}" if self.kind == "testcase" else "-".join((self.kind, *self.arguments))

    @property
    def command(self) -> str:
        """The command to run this configuration manually."""
        name, *arguments = self.recipe or (self.kind, *self.arguments)
        return " ".join(("./justw", f"{self.module}::{name}", *arguments))

    @property
    def tool_words(self) -> list[str]:
        """The module to run and its arguments, excluding the address and the log."""
        if self.tool:
            return list(self.tool)
        return [TOOLS[self.kind], *self.arguments, "--module", self.module]

    @property
    def launches_its_own(self) -> bool:
        """Whether the tool starts its own service."""
        return self.cluster is None and self.module != "p1"

    @property
    def is_optional(self) -> bool:
        """Whether a report can do without the log. The course's template has testcase logs only in project 1."""
        return self.kind == "testcase" and self.module != "p1"

    def log(self, logs: Path) -> Path:
        """Return the log's path under the project's log directory."""
        return logs / _DIRECTORIES[self.kind] / f"{self.name}.log"


@attrs.frozen(slots=False)
class Result:
    """The contents of a complete log: a verdict, or a benchmark's phases."""

    text: str
    passed: bool
    phases: dict[str, Phase] = attrs.field(factory=dict)
    revision: str | None = None
    """Revision that produced the log. Like `checkout`, None if the log does not record it."""
    checkout: str | None = None

    @cached_property
    def facts(self) -> dict[str, str]:
        """What the log says about its run."""
        return read_facts(self.text)

    @property
    def is_ours(self) -> bool:
        """False for results from other checkouts, which are ignored."""
        return self.checkout in (None, str(ROOT))

    @property
    def run(self) -> Phase:
        """The run phase, which the plots show."""
        return self.phases["Run"]


def read_result(configuration: Configuration, logs: Path) -> Result | None:
    """Parse the configuration's log. Return None if it is missing or the run stopped before its verdict."""
    try:
        text = read_log(configuration.log(logs))
    except FileNotFoundError:
        return None
    made = _ORIGIN.search(text)
    made_by = made.groups() if made else (None, None)
    if configuration.kind == "bench":
        phases = parse_results(text)
        return Result(text, True, phases, *made_by) if phases else None
    verdicts = _FUZZ_VERDICT.findall(text) if configuration.kind == "fuzz" else _VERDICT.findall(text.rstrip())
    return Result(text, verdicts[-1] == "PASSED", {}, *made_by) if verdicts else None


@attrs.frozen
class Series:
    """The benchmarks of one line or bar group, each with its x value."""

    label: str
    points: tuple[tuple[str, Configuration], ...]
    style: int
    """Selects its colour, marker and pattern. A label has the same style in all figures of a project."""


@attrs.frozen
class Figure:
    """One plot; `form` selects the drawing function in `tools.bench.plots`."""

    name: str
    form: Literal["workloads", "throughput", "latency"]
    title: str
    caption: str
    x_label: str
    series: tuple[Series, ...]


@attrs.frozen
class Project:
    """A project's report."""

    module: str
    number: int
    configurations: tuple[Configuration, ...]
    figures: tuple[Figure, ...]

    def configuration(self, name: str) -> Configuration:
        """Return the configuration with this name. Raises KeyError."""
        return {each.name: each for each in self.configurations}[name]

    def figure(self, name: str) -> Figure:
        """Return the figure with this name. Raises KeyError."""
        return {each.name: each for each in self.figures}[name]

    def results(self, logs: Path) -> dict[str, Result]:
        """Return this checkout's available results, by configuration name."""
        found = {each.name: read_result(each, logs) for each in self.configurations}
        return {name: result for name, result in found.items() if result and result.is_ours}


def _project_1() -> Project:
    def bench(clients: int, workload: str) -> Configuration:
        return Configuration("p1", "bench", (str(clients), workload))

    one_client = [bench(1, workload) for workload in "abcdef"]
    client_counts = (1, 10, 25, 40, 55, 70, 85)
    scaling = {workload: [bench(clients, workload) for clients in client_counts] for workload in "ace"}
    by_clients = tuple(
        Series(workload.upper(), tuple((each.arguments[0], each) for each in runs), style)
        for style, (workload, runs) in enumerate(scaling.items())
    )
    by_workload = (Series("1 client", tuple((each.arguments[1].upper(), each) for each in one_client), len(scaling)),)
    configurations = [Configuration("p1", "testcase", (str(number),)) for number in range(1, 6)]
    configurations += [Configuration("p1", "fuzz", arguments) for arguments in (("1", "no"), ("3", "no"), ("3", "yes"))]
    configurations += one_client
    configurations += [each for runs in scaling.values() for each in runs if each not in one_client]
    return Project(
        module="p1",
        number=1,
        configurations=tuple(configurations),
        figures=(
            Figure(
                "one-client",
                "workloads",
                "One client on each workload",
                "One client on each workload: throughput and latency.",
                "YCSB workload",
                by_workload,
            ),
            Figure(
                "throughput-clients",
                "throughput",
                "Throughput by number of clients",
                "Aggregate throughput by number of clients.",
                "clients",
                by_clients,
            ),
            Figure(
                "latency-clients",
                "latency",
                "Latency by number of clients (logarithmic)",
                "Mean and 99th percentile latency by number of clients.",
                "clients",
                by_clients,
            ),
        ),
    )


def _clustered(
    number: int, counted: str, cluster_of: Callable[[int], Size], testcases: int, runs: Sequence[Configuration]
) -> Project:
    """Define the report of project 2 or 3, which compares cluster sizes counted in servers or replicas."""
    module = f"p{number}"

    def bench(clients: int, workload: str, size: int) -> Configuration:
        driver = ("tools.bench.run", str(clients), workload, "--module", module)
        return Configuration(module, "bench", (str(clients), workload, str(size)), cluster_of(size), tool=driver)

    by_workload = {size: [bench(10, workload, size) for workload in "abcdef"] for size in SIZES}
    by_clients = {size: [bench(clients, "a", size) for clients in CLIENTS] for size in (SIZES[0], SIZES[-1])}

    def series(runs: Mapping[int, list[Configuration]], x_argument: int) -> tuple[Series, ...]:
        points = {size: tuple((each.arguments[x_argument].upper(), each) for each in runs[size]) for size in runs}
        return tuple(Series(_counted(size, counted), points[size], SIZES.index(size)) for size in runs)

    lines = series(by_clients, 0)
    configurations = [
        Configuration(
            module,
            "testcase",
            (str(case),),
            tool=("tools.course.testcase", str(case), "--module", module),
        )
        for case in range(1, testcases + 1)
    ]
    configurations += runs
    configurations += [each for runs in (*by_workload.values(), *by_clients.values()) for each in runs]
    return Project(
        module=module,
        number=number,
        configurations=tuple(dict.fromkeys(configurations)),
        figures=(
            Figure(
                "ten-clients",
                "workloads",
                "Ten clients on each workload",
                "Ten clients on each workload: throughput and mean latency.",
                "YCSB workload",
                series(by_workload, 1),
            ),
            Figure(
                "throughput-clients",
                "throughput",
                "Throughput on workload A by number of clients",
                "Workload A: aggregate throughput by number of clients.",
                "clients",
                lines,
            ),
            Figure(
                "latency-clients",
                "latency",
                "Latency on workload A by number of clients (logarithmic)",
                "Workload A: mean and 99th percentile latency by number of clients.",
                "clients",
                lines,
            ),
        ),
    )


def _counted(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def _fuzz(module: str, size: int, crashing: str, cluster: Size) -> Configuration:
    """Define a fuzz run of five clients on shared keys. Crash runs use the tool that starts and kills the servers."""
    arguments = (str(size), crashing)
    if crashing == "yes":
        recipe, tool = ("crashfuzz", str(size)), ("tools.faults.crashfuzz", module, str(size))
        return Configuration(module, "fuzz", arguments, recipe=recipe, tool=tool)
    return Configuration(module, "fuzz", arguments, cluster, tool=("tools.course.fuzz", "5", "yes", "--module", module))


def _project_2() -> Project:
    def cluster(servers: int) -> Size:
        return Size(servers, None)

    runs = [
        _fuzz("p2", servers, crashing, cluster(servers)) for servers, crashing in ((3, "no"), (3, "yes"), (5, "yes"))
    ]
    return _clustered(2, "server", cluster, testcases=1, runs=runs)


def _project_3() -> Project:
    runs = [_fuzz("p3", 5, crashing, Size(2, 5, 3)) for crashing in ("no", "yes")]
    return _clustered(3, "replica", lambda rf: Size(1, rf, 3), testcases=4, runs=runs)


PROJECTS = {project.module: project for project in (_project_1(), _project_2(), _project_3())}
