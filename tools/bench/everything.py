"""Run the configurations that a project's report is missing, each against a fresh service.

A log is complete once it contains a verdict, or both phases of a benchmark. An interrupted run therefore leaves no
result, and the next invocation resumes there. Failed runs are repeated, as are quick runs when full ones are requested,
and runs whose TLS setting differs.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import attrs

from madkv.errors import MadKVError
from madkv.pki import authority as making
from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.bench.noise import spread_of
from tools.bench.projects import PROJECTS, Configuration, Project, Result, read_result
from tools.common.checkout import revision
from tools.common.entry_point import run_tool
from tools.common.logs import logs_of
from tools.common.options import Parser, add_shared
from tools.common.transcript import duration
from tools.course.facts import COMMAND_VARIABLE, format_facts, local_service_facts
from tools.harness.cluster import Cluster
from tools.harness.service import Service
from tools.recipes import certificates

STOP_SECONDS_MAX = 10.0
"""Time allowed for an interrupted tool to stop its clients."""

QUICK_RECORDS = 1000
QUICK_CALLS = 10_000
"""Total operations in a quick benchmark, subject to `QUICK_OPS_MIN` per client."""
QUICK_OPS_MIN = 100
QUICK_SECONDS = 1.0
QUICK_REPEATS = 3
"""Short benchmarks are noisy, so they are repeated and the run with the median throughput is kept."""
QUICK_FUZZ_OPS = 300


def form_name(quick: bool, tls: bool) -> str:
    """Return the form that a run's log records."""
    return ("quick" if quick else "full") + (" over TLS" if tls else "")


def options_of(configuration: Configuration, quick: bool, seconds: float) -> list[str]:
    """Return the options to pass in addition to the recipe's arguments."""
    if configuration.kind == "fuzz":
        return [f"--ops={QUICK_FUZZ_OPS}"] if quick else []
    if configuration.kind == "testcase":
        return []
    if quick:
        operations = max(QUICK_OPS_MIN, QUICK_CALLS // int(configuration.arguments[0]))
        return [f"--ops={operations}", f"--records={QUICK_RECORDS}", f"--seconds={seconds or QUICK_SECONDS}"]
    return [f"--seconds={seconds}"] if seconds else []


def weight(configuration: Configuration, quick: bool) -> float:
    """Estimate a run's duration in seconds. After the first run, only the relative values matter."""
    if configuration.kind == "testcase":
        return 20.0 if configuration.launches_its_own else 3.0
    if configuration.kind == "fuzz":
        return 5.0 if quick else 20.0
    clients = int(configuration.arguments[0])
    starting = 1.5 + 0.025 * clients
    if quick:
        return QUICK_REPEATS * (starting + 1.5)
    return starting + 2.0 + clients * (4.5 if configuration.arguments[1] == "e" else 1.3)


def missing_configurations(
    project: Project, logs: Path, quick: bool, again: bool, tls: bool = False
) -> list[Configuration]:
    """Return the configurations still to run, in report order."""
    enough = (form_name(quick, tls), form_name(False, tls), None)  # A run that was made by hand has no form.
    todo = []
    for configuration in project.configurations:
        result = read_result(configuration, logs)
        if again or result is None or not (result.passed and result.is_ours) or result.facts.get("form") not in enough:
            todo.append(configuration)
    return todo


def launched(
    configuration: Configuration, just: str, root: Path, tls: bool
) -> AbstractContextManager[Service] | AbstractContextManager[Cluster] | AbstractContextManager[None]:
    """Return a context manager for the service under test; it yields None if the tool starts its own.

    Raises ServiceError.
    """
    if configuration.cluster:
        return Cluster.local(root, *configuration.cluster, tls=tls)
    if tls:
        directory = root / making.DIRECTORY
        making.make(directory, {making.SOLO: ["127.0.0.1"]}, [making.DEFAULT_CLIENT])
        # Tools that start their own service also issue their own certificates.
        os.environ.update(making.environment(directory))
    return nullcontext() if configuration.launches_its_own else Service.solo(just)


def run_configuration(
    configuration: Configuration, just: str, logs: Path, quick: bool, seconds: float, tls: bool
) -> bool:
    """Write a configuration's log, and return whether it passed. Raises ServiceError.

    Each repetition of a quick benchmark gets a service of its own, or it would meet the records of the one before.
    """
    log = configuration.log(logs)
    log.parent.mkdir(parents=True, exist_ok=True)
    log.unlink(missing_ok=True)
    results = []
    for _ in range(QUICK_REPEATS if quick and configuration.kind == "bench" else 1):
        result = run_once(configuration, just, logs, options_of(configuration, quick, seconds), tls)
        if result is None:
            return False
        results.append(result)
        log.unlink()  # Without its form, the log would pass for that of a run by hand after an interrupt.
    result = median_of(results) if configuration.kind == "bench" else results[0]
    facts = {"form": form_name(quick, tls)} | (spread_of(results) if len(results) > 1 else {})
    if not configuration.launches_its_own:
        facts |= local_service_facts(Path(tempfile.gettempdir()) if configuration.cluster else None)
    log.write_text(f"{format_facts(facts)}\n{result.text}")
    return result.passed


def run_once(configuration: Configuration, just: str, logs: Path, options: Sequence[str], tls: bool) -> Result | None:
    """Run a configuration against a fresh service. Return None if it gave no result. Raises ServiceError."""
    log = configuration.log(logs)
    command = [sys.executable, "-m", *configuration.tool_words, "--just", just, "--log", str(log), *options]
    with (
        tempfile.TemporaryDirectory(prefix="madkv-run-") as root,
        launched(configuration, just, Path(root), tls) as service,
        tempfile.TemporaryFile("w+", errors="backslashreplace") as stderr,
    ):
        if service:
            command += ["--address", service.address]
        # Show the tool's progress on a terminal; elsewhere it would be interleaved with our output.
        tool = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=None if sys.stderr.isatty() else stderr,
            start_new_session=True,
        )
        try:
            status = tool.wait()
        finally:
            stop_tool(tool)
        result = read_result(configuration, logs)
        if status or result is None:
            stderr.seek(0)
            sys.stderr.write(stderr.read())
        if result is None:
            words = f"; service output:\n{service.said()}" if service else ""
            print(f"no result (exit status {status}){words}", file=sys.stderr)
    return result and attrs.evolve(result, passed=result.passed and status == 0)


def median_of(results: Sequence[Result]) -> Result:
    """Return the benchmark with the median throughput."""
    return sorted(results, key=lambda each: each.run.throughput)[len(results) // 2]


def stop_tool(tool: "subprocess.Popen[bytes]") -> None:
    """Stop a running tool with SIGTERM so that it can stop its clients, and kill it after a timeout."""
    if tool.poll() is not None:
        return
    tool.send_signal(signal.SIGTERM)
    try:
        tool.wait(STOP_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        os.killpg(tool.pid, signal.SIGKILL)
        tool.wait()


def run_all(
    project: Project, logs: Path, just: str, quick: bool, again: bool, seconds: float, tls: bool = False
) -> int:
    """Run the missing configurations and return the exit status."""
    todo = missing_configurations(project, logs, quick, again, tls)
    available = len(project.configurations) - len(todo)
    form = form_name(quick, tls)
    print(
        f"{len(todo)} of {len(project.configurations)} runs to do ({form}), {available} results available", flush=True
    )
    here = revision()
    older = [
        f"{name} ({result.revision})"
        for name, result in project.results(logs).items()
        if result.revision not in (None, here) and project.configuration(name) not in todo
    ]
    if older:
        print(f"from a revision other than {here} (again=yes runs them again): {', '.join(older)}", flush=True)
    weights = [weight(configuration, quick) for configuration in todo]
    started = time.monotonic()
    failed = []
    for done, configuration in enumerate(todo):
        scale = (time.monotonic() - started) / sum(weights[:done]) if done else 1.0
        left = duration(scale * sum(weights[done:]))
        print(f"[{done + 1} of {len(todo)}] {configuration.command}  (about {left} left)", flush=True)
        try:
            passed = run_configuration(configuration, just, logs, quick, seconds, tls)
        except MadKVError as error:
            print(error, file=sys.stderr)
            passed = False
        if not passed:
            failed.append(configuration)
            print(f"    FAILED: {configuration.log(logs)}", flush=True)
    print(f"{len(todo)} runs in {duration(time.monotonic() - started)}", flush=True)
    if failed:
        print(f"failed: {', '.join(configuration.name for configuration in failed)}", file=sys.stderr)
        return 1
    print(f"all results available: `./justw {project.module}::report` writes report/proj{project.number}.md")
    return 0


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    parser = Parser(prog="./justw PROJECT::all", description="Produce the results that the report is missing.")
    parser.add_argument("project", choices=sorted(PROJECTS), help=argparse.SUPPRESS)
    parser.add_argument("--just", default="just", help="the command that runs recipes (default: just)")
    parser.add_argument("--quick", choices=("yes", "no"), default="no", help="make each run short (default: no)")
    parser.add_argument("--again", choices=("yes", "no"), default="no", help="repeat finished runs, too (default: no)")
    parser.add_argument("--seconds", type=float, default=0, help="time limit of each run phase (default: 0, none)")
    parser.add_argument("--logs", type=Path, help="the directory of the logs (default: /tmp/madkv-<project>)")
    add_shared(parser, "tls")
    arguments = parser.parse_args(argv)
    interrupt_on_terminate()
    project = PROJECTS[arguments.project]
    chosen = [name for name in ("quick", "seconds", "tls") if getattr(arguments, name) != parser.get_default(name)]
    options = [f"{name}={getattr(arguments, name)}" for name in chosen]
    os.environ[COMMAND_VARIABLE] = "\n".join([f"{project.module}::all", *options])
    logs: Path = arguments.logs or logs_of(project.module)
    try:
        logs.mkdir(parents=True, exist_ok=True)
        return run_all(
            project,
            logs,
            arguments.just,
            arguments.quick == "yes",
            arguments.again == "yes",
            arguments.seconds,
            certificates.tls_enabled(arguments),
        )
    except OSError as error:
        print(f"madkv: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        how = "it without again=yes" if arguments.again == "yes" else "the same command"
        print(f"\ninterrupted; run {how} to resume", file=sys.stderr)
        return 130


if __name__ == "__main__":
    run_tool("madkv all", main)
