"""Generate a project's report from the templates in `tools/bench/prose/` and the results in the logs.

The templates are never modified. Each line `<!-- madkv: WHAT ARGUMENT... -->` is a directive: `include FILE`, `about`,
`machine`, `setup fuzz`, `setup bench`, `verdicts`, `log NAME`, `table FIGURE`, `figure FIGURE` or `trend FIGURE`.
The templates describe the design and the tools. Only directives may say what happened in a run.
"""

import argparse
import datetime
import re
import sys
import tempfile
import textwrap
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from madkv.model.wording import counted
from tools.bench.plots import draw, points_of
from tools.bench.projects import PROJECTS, Configuration, Figure, Project, Result, read_result
from tools.bench.results import KINDS
from tools.bench.setups import FACTS, FIXME, as_text, cell, doubts, fact_tables, is_misnamed, mixture, warnings
from tools.bench.trends import trend
from tools.common.checkout import ROOT, revision
from tools.common.entry_point import run_tool
from tools.common.logs import logs_of
from tools.common.options import Parser
from tools.course.facts import MACHINES, without_facts

PROSE = Path(__file__).parent / "prose"
DIRECTIVE = re.compile(r"^<!-- madkv: (\w+)((?: [\w.-]+)*) -->$", re.MULTILINE)
EXCERPT_LINES_MAX = 80
"""Enough for the whole log of each testcase with faults."""
EXCERPT_COLUMNS_MAX = 110
CONTINUED = "      "
"""Indentation of a wrapped line's continuation."""


class ReportError(Exception):
    """A template refers to something that does not exist."""


def listing(project: Project, results: Mapping[str, Result], logs: Path) -> str:
    """List every configuration, whether its result is available, and the command that made it or would make it."""
    commands = {each.name: each.command for each in project.configurations}
    commands |= {name: result.facts["command"] for name, result in results.items() if "command" in result.facts}
    width = max(map(len, commands.values()))
    lines = [f"project {project.number} uses {len(project.configurations)} results:"]
    here = revision()
    for each in project.configurations:
        result = results.get(each.name)
        remark = ""
        if result is None:
            foreign = read_result(each, logs)
            remark = f"  (ignored: produced by {foreign.checkout})" if foreign else ""
        elif result.revision not in (None, here):
            remark = f"  (revision {result.revision})"
        availability = "there  " if result else "MISSING"
        if result is None and each.is_optional:
            availability = "absent "
            remark += "  (optional)"
        lines.append(f"  {availability}  {commands[each.name]:<{width}}  {each.log(logs)}{remark}")
        if result:
            lines += [f"           warning: {doubt}" for doubt in doubts(each, result)]
    return "\n".join(lines)


def count_missing(project: Project, results: Mapping[str, Result]) -> int:
    """Return how many of the results that a report needs are missing."""
    return sum(each.name not in results and not each.is_optional for each in project.configurations)


def excerpt(text: str) -> list[str]:
    """Return a log's lines, wrapped. A long log is reduced to its first blocks and its last one.

    Blocks are separated by blank lines and kept whole, so that no response is truncated. An oversized last block loses
    its middle lines.
    """
    blocks = [
        [
            part
            for line in block.split("\n")
            for part in textwrap.wrap(
                line, EXCERPT_COLUMNS_MAX, subsequent_indent=CONTINUED, tabsize=1, break_on_hyphens=False
            )
        ]
        for block in re.split(r"\n\n+", text.strip("\n"))
    ]
    last = blocks.pop()
    shown: list[list[str]] = []
    lines_left = EXCERPT_LINES_MAX - len(last)
    while blocks and len(blocks[0]) < lines_left:
        lines_left -= len(blocks[0]) + 1
        shown.append(blocks.pop(0))
    if blocks:
        shown.append([f"... {sum(map(len, blocks))} lines omitted ..."])
    elif len(last) > EXCERPT_LINES_MAX:
        half = EXCERPT_LINES_MAX // 2
        last[half:-half] = [f"... {len(last) - 2 * half} lines omitted ..."]
    return "\n\n".join("\n".join(block) for block in [*shown, last]).split("\n")


class Report:
    """Builder for one report."""

    def __init__(self, project: Project, results: Mapping[str, Result], logs: Path, prose: Path, plots: Path) -> None:
        self._project = project
        self._results = results
        self._plotted = {
            name: result for name, result in results.items() if not is_misnamed(project.configuration(name), result)
        }
        """The results for figures, whose labels come from the logs' names."""
        self._logs = logs
        self._prose = prose
        self._plots = plots
        """Output directory for plots; the text links to it by name."""

    def text(self) -> str:
        """Render the whole report, drawing its plots as a side effect."""
        return self._fill(self._read(f"proj{self._project.number}.md"))

    def _read(self, name: str) -> str:
        try:
            return (self._prose / name).read_text()
        except OSError as error:
            raise ReportError(f"cannot read the report text: {error}") from error

    def _fill(self, text: str) -> str:
        directives: dict[str, Callable[..., str]] = {
            "include": lambda name: self._fill(self._read(name)).rstrip(),
            "about": self._about,
            "machine": lambda: fact_tables(self._results_of(*FACTS), MACHINES),
            "setup": lambda kind: fact_tables(self._results_of(kind), FACTS[kind]),
            "verdicts": self._verdicts,
            "log": self._excerpt,
            "table": self._table,
            "figure": self._figure,
            "trend": lambda name: trend(self._figure_called(name), self._plotted),
        }

        def replace(match: re.Match[str]) -> str:
            if match[1] not in directives:
                raise ReportError(f"no such directive: {match[0]}")
            try:
                return str(directives[match[1]](*match[2].split()))
            except (KeyError, TypeError) as error:
                raise ReportError(f"{match[0]}: {error}") from error

        return DIRECTIVE.sub(replace, text)

    def _figure_called(self, name: str) -> Figure:
        return self._project.figure(name)

    def _results_of(self, *kinds: str) -> dict[str, Result]:
        return {name: each for name, each in self._results.items() if self._project.configuration(name).kind in kinds}

    def _about(self) -> str:
        today = datetime.datetime.now(datetime.UTC).date().isoformat()
        command = f"./justw {self._project.module}::report"
        lines = [f"*Generated on {today} by `{command}` from {counted(len(self._results), 'log')}."]
        if quick := sum(each.facts.get("form", "").startswith("quick") for each in self._results_of("bench").values()):
            lines.append(
                f"The figures of {counted(quick, 'quick benchmark')} are rough:"
                " each is the one with the median throughput among several short runs."
            )
        here = revision()
        revisions: dict[str, list[str]] = {}
        for name, result in self._results.items():
            if result.revision not in (None, here):
                revisions.setdefault(str(result.revision), []).append(name)
        for other, names in revisions.items():
            lines.append(f"From revision {other}, while this report is from {here}: {', '.join(names)}.")
        if missing := count_missing(self._project, self._results):
            lines.append(f"It still lacks {counted(missing, 'result')}.")
        return " ".join(lines) + "*"

    def _with_warnings(self, text: str, figure: Figure) -> str:
        runs = list(dict.fromkeys(each for series in figure.series for _, each in series.points))
        return "\n\n".join([text, *warnings(runs, self._results), *mixture(runs, self._plotted)])

    def _verdicts(self) -> str:
        runs = [each for each in self._project.configurations if each.kind != "bench"]
        lines = ["| log | command | verdict |", "|---|---|---|"]
        for each in runs:
            command = cell(self._results[each.name], "command") if each.name in self._results else ""
            lines.append(f"| {as_text(str(each.log(self._logs)))} | {command} | {self._verdict(each)} |")
        return "\n\n".join(["\n".join(lines), *warnings(runs, self._results)])

    def _verdict(self, configuration: Configuration) -> str:
        result = self._results.get(configuration.name)
        return "no result yet" if result is None else "PASSED" if result.passed else "**FAILED**"

    def _excerpt(self, name: str) -> str:
        configuration = self._project.configuration(name)
        result = self._results.get(name)
        if result is None:
            return f"{FIXME} {name} has no log. Run `{configuration.command}`, or describe your own run."
        lines = excerpt(without_facts(result.text))
        longest = max((len(run) for line in lines for run in re.findall(r"`+", line)), default=0)
        fence = "`" * max(3, longest + 1)  # a logged value may contain backticks
        return "\n".join([f"From the log of {name}:", "", f"{fence}text", *lines, fence])

    def _table(self, name: str) -> str:
        figure = self._figure_called(name)
        lines = [
            f"| {figure.x_label} | | calls/s | call | count | average us | min us | max us | p99 us |",
            "|---|---|--:|---|--:|--:|--:|--:|--:|",
        ]
        for series in figure.series:
            for x, run in points_of(series, self._plotted):
                first = f"| {x} | {series.label} | {run.throughput:,.0f} |"
                for kind in KINDS:
                    if kind in run.latencies:
                        each = run.latencies[kind]
                        lines.append(
                            f"{first} {kind} | {each.count} | {each.mean_us:.1f} | {each.min_us} | {each.max_us} |"
                            f" {each.p99_us} |"
                        )
                        first = "| | | |"
        return self._with_warnings("\n".join(lines), figure)

    def _figure(self, name: str) -> str:
        figure = self._figure_called(name)
        self._plots.mkdir(parents=True, exist_ok=True)
        if not draw(figure, self._plotted, self._plots):
            return self._with_warnings(f"*No plot of {figure.name} yet: it has no results.*", figure)
        image = f"![{figure.caption}]({self._plots.name}/{figure.name}.png)"
        return self._with_warnings(f"{image}\n\n*{figure.caption}*", figure)


def write(project: Project, logs: Path, prose: Path, out: Path, results: Mapping[str, Result]) -> Path:
    """Write the report and its plots under `out`, only once rendering has succeeded. Return the report's path."""
    out.mkdir(parents=True, exist_ok=True)
    plots = out / f"plots-{project.module}"
    with tempfile.TemporaryDirectory(dir=out, prefix=".report-") as scratch:
        drawn = Path(scratch) / plots.name
        text = Report(project, results, logs, prose, drawn).text()
        plots.mkdir(exist_ok=True)
        if drawn.exists():
            for plot in drawn.iterdir():
                plot.replace(plots / plot.name)
        made = Path(scratch) / "report.md"
        made.write_text(text)
        return made.replace(out / f"proj{project.number}.md")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    parser = Parser(prog="./justw PROJECT::report", description="Write the report of a project.")
    parser.add_argument("project", choices=sorted(PROJECTS), help=argparse.SUPPRESS)
    parser.add_argument("--partial", choices=("yes", "no"), default="no", help="write it even if results are missing")
    parser.add_argument("--logs", type=Path, help="the directory of the logs (default: /tmp/madkv-<project>)")
    parser.add_argument("--prose", type=Path, default=PROSE, help="default: tools/bench/prose")
    parser.add_argument("--out", type=Path, default=ROOT / "report", help="default: report")
    arguments = parser.parse_args(argv)
    project = PROJECTS[arguments.project]
    logs: Path = arguments.logs or logs_of(project.module)
    results = project.results(logs)
    print(listing(project, results, logs), flush=True)
    missing = count_missing(project, results)
    if missing and arguments.partial == "no":
        print(
            f"{missing} results are missing: `./justw {project.module}::all` runs them;"
            f" `./justw {project.module}::report partial=yes` omits them",
            file=sys.stderr,
        )
        return 1
    try:
        path = write(project, logs, arguments.prose, arguments.out, results)
    except (ReportError, OSError) as error:
        print(f"madkv report: {error}", file=sys.stderr)
        return 1
    if gaps := path.read_text().count(FIXME):
        print(
            f"The report has {counted(gaps, 'FIXME')} for you. Edit a copy, because the next report replaces this one."
        )
    print(f"written: {path}")
    return 0


if __name__ == "__main__":
    run_tool("madkv report", main)
