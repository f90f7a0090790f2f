"""Describes how a report's runs were made, from the facts in their logs, and marks what its author must add."""

import re
from collections.abc import Iterator, Mapping, Sequence

from tools.bench.projects import Configuration, Result
from tools.course.facts import SERVICE

FIXME = "**FIXME:**"
UNKNOWN = f"{FIXME} not in the log"
FACTS = {
    "fuzz": ("clients", "keys", "calls", *SERVICE),
    "bench": ("command", "requests from", "records", "operations per client", "time limit", *SERVICE),
}
"""The facts that describe each kind of run."""
COMPARABLE = ("form", "driver's machine", "TLS", "records")
"""The facts in which the runs of one figure should agree."""


def as_text(value: str) -> str:
    """Escape a log's words for a paragraph or a table in Markdown."""
    return re.sub(r"[\\`*\[\]<>|&]|(?<![^\W_])_", lambda match: f"&#{ord(match[0])};", value)


def cell(result: Result, fact: str) -> str:
    """Return a fact as a table's cell."""
    return as_text(result.facts[fact]) if fact in result.facts else UNKNOWN


def fact_tables(results: Mapping[str, Result], facts: Sequence[str]) -> str:
    """Return a table of the facts that all these runs share, and another of those in which they differ."""
    if not results:
        return f"{FIXME} there are no such runs yet."
    values = {fact: {cell(result, fact) for result in results.values()} for fact in facts}
    shared = [[fact, *values[fact]] for fact in facts if len(values[fact]) == 1]
    differing = [fact for fact in facts if len(values[fact]) > 1]
    tables = [_table(["", "in all of these runs"], shared)] if shared else []
    if differing:
        runs: dict[tuple[str, ...], list[str]] = {}
        for name, result in results.items():
            runs.setdefault(tuple(cell(result, fact) for fact in differing), []).append(name)
        tables.append(_table(["runs", *differing], [[", ".join(names), *cells] for cells, names in runs.items()]))
    return "\n\n".join(tables)


def _table(headings: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in [headings, ["---"] * len(headings), *rows])


def _named_size(configuration: Configuration) -> tuple[str, str]:
    """Return what the name of a run of project 2 or 3 counts, and its number."""
    size = configuration.arguments[0 if configuration.kind == "fuzz" else -1]
    return "partitions" if configuration.module == "p2" else "replicas", size


def is_misnamed(configuration: Configuration, result: Result) -> bool:
    """Return whether a log shows a service of another size than its name says."""
    if configuration.module == "p1" or configuration.kind == "testcase":
        return False
    counted, size = _named_size(configuration)
    return result.facts.get(counted, size) != size


def doubts(configuration: Configuration, result: Result) -> Iterator[str]:
    """Yield the reasons why a result may not be what its name says."""
    facts = result.facts
    if "WARNING" in facts:
        yield "records of an earlier run may distort the figures; repeat the run on an empty service"
    if configuration.module == "p1" or configuration.kind == "testcase":
        return
    counted, size = _named_size(configuration)
    if counted not in facts:
        yield f"only the log's name gives the number of {counted}; confirm it"
    elif facts[counted] != size:
        omitted = ", so the figures omit it" if configuration.kind == "bench" else ""
        yield f"the number of {counted} was {facts[counted]}, but the log's name says {size}{omitted}"
    if configuration.kind == "fuzz" and configuration.arguments[1] == "yes" and "killed" not in facts:
        yield "the log shows no injected crash; if you caused any by hand, say which"


def warnings(configurations: Sequence[Configuration], results: Mapping[str, Result]) -> list[str]:
    """Return a paragraph for each doubt about these runs."""
    runs: dict[str, list[str]] = {}
    for each in configurations:
        if each.name in results:
            for doubt in doubts(each, results[each.name]):
                runs.setdefault(doubt, []).append(each.name)
    return [f"{FIXME} in {', '.join(names)}, {as_text(doubt)}." for doubt, names in runs.items()]


def mixture(configurations: Sequence[Configuration], results: Mapping[str, Result]) -> list[str]:
    """Return a paragraph if the runs of a figure are not comparable."""
    runs = [results[each.name] for each in configurations if each.name in results]
    differing = [fact for fact in COMPARABLE if len({run.facts.get(fact) for run in runs}) > 1]
    if not differing:
        return []
    remedy = f"To repeat them all alike, run `./justw {configurations[0].module}::all again=yes`"
    return [f"{FIXME} this mixes runs whose logs differ in: {', '.join(differing)}. {remedy}, or add `quick=yes` too."]
