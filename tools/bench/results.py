"""Format and parse benchmark results in the text format that report scripts expect."""

import re
from collections.abc import Mapping
from pathlib import Path

import attrs

from tools.bench.histogram import Latencies

HEADING = "Benchmarking results:"
KINDS = ("INSERT", "READ", "UPDATE", "SCAN")
PHASES = ("Load", "Run")

# A logger or wrapper may add a prefix to each line, such as a timestamp.
_PHASE = re.compile(r"\[(Load|Run)\]\s+(\d+) ms\s*$")
_THROUGHPUT = re.compile(r"\bThroughput:\s+([\d.]+) ops/sec\s*$")
_LATENCY = re.compile(r"\b([A-Z]+)\s+ops\s+(\d+)\s+avg\s+([\d.]+)\s+min\s+(\d+)\s+max\s+(\d+)\s+p99\s+(\d+)\s+us\s*$")
_TERMINAL = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[ -/]*[0-Z\\^-~])")
"""Escape sequences: colours, cursor movements, window titles and links."""
_OVERWRITTEN = re.compile(r"[^\n]*\r(?!\n)")


@attrs.frozen
class Latency:
    """Latency statistics for one kind of call, in microseconds."""

    count: int
    mean_us: float
    min_us: int
    max_us: int
    p99_us: int

    @classmethod
    def of(cls, latencies: Latencies) -> "Latency":
        """Summarise a histogram."""
        return cls(
            latencies.count,
            latencies.mean_ns / 1000,
            round(latencies.min_ns / 1000),
            round(latencies.max_ns / 1000),
            round(latencies.percentile_ns(99) / 1000),
        )


@attrs.frozen
class Phase:
    """One benchmark phase. `throughput` is calls per second, from the first request to the last response."""

    milliseconds: int
    throughput: float
    latencies: Mapping[str, Latency]
    """Statistics for each kind of call that occurred."""

    @classmethod
    def of(cls, elapsed_ns: int, latencies: Mapping[str, Latencies]) -> "Phase":
        """Summarise a phase from its duration and histograms."""
        calls = sum(kind.count for kind in latencies.values())
        return cls(
            round(elapsed_ns / 1e6),
            calls / (max(1, elapsed_ns) / 1e9),
            {kind: Latency.of(latencies[kind]) for kind in KINDS if kind in latencies and latencies[kind].count},
        )

    @property
    def calls(self) -> int:
        """Total number of calls."""
        return sum(latency.count for latency in self.latencies.values())

    @property
    def mean_us(self) -> float:
        """Mean latency over all kinds of call."""
        return sum(each.mean_us * each.count for each in self.latencies.values()) / max(1, self.calls)


def format_results(phases: Mapping[str, Phase]) -> str:
    """Format the `Load` and `Run` phases, with the heading."""
    lines = [HEADING]
    for name in PHASES:
        phase = phases[name]
        lines.append(f"{f'[{name}]':<6} {phase.milliseconds:>7} ms")
        lines.append(f"  Throughput: {phase.throughput:>10.2f} ops/sec")
        label = "  Latency:"
        for kind, figures in phase.latencies.items():
            lines.append(
                f"{label:<14}{kind:<6}  ops {figures.count:>6}  avg {figures.mean_us:>8.2f}  min {figures.min_us:>6}"
                f"  max {figures.max_us:>6}  p99 {figures.p99_us:>6}  us"
            )
            label = ""
    return "\n".join(lines)


def read_log(path: Path) -> str:
    """Return a log as a terminal shows it: without colours, overwritten lines and carriage returns."""
    text = path.read_bytes().decode("utf-8-sig", "backslashreplace")
    text = re.sub(r"\r+\n", "\n", _TERMINAL.sub("", text))
    return _OVERWRITTEN.sub("", text.rstrip("\r"))


def parse_results(text: str) -> dict[str, Phase] | None:
    """Parse a log's phases. Return None unless both are present, each with a throughput and at least one latency."""
    phases: dict[str, Phase] = {}
    name, milliseconds, throughput = "", 0, -1.0
    heading_seen = False
    for line in text.splitlines():
        if HEADING in line:
            heading_seen = True
            phases.clear()
            name = ""
        elif not heading_seen:
            continue
        elif match := _PHASE.search(line):
            name, milliseconds, throughput = match[1], int(match[2]), -1.0
        elif name and (match := _THROUGHPUT.search(line)):
            throughput = float(match[1])
        elif name and throughput >= 0 and (match := _LATENCY.search(line)):
            latency = Latency(int(match[2]), float(match[3]), int(match[4]), int(match[5]), int(match[6]))
            before = phases[name].latencies if name in phases else {}
            phases[name] = Phase(milliseconds, throughput, {**before, match[1]: latency})
    return phases if set(phases) == set(PHASES) else None
