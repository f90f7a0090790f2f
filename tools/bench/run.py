"""Run one YCSB benchmark against a running service, and report its load and run phases.

Each client is a separate process that speaks the line interface. The loop is closed: a client is sent its next call as
soon as its response arrives. That call is generated while the previous one is in flight, so generation does not count
towards latency, which runs from just before the line is written to just after the response is read. Every response is
validated, since incorrect ones would make the results meaningless.
"""

import argparse
import gc
import shlex
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Protocol

from madkv.model.partitions import PartitionMap
from madkv.status.query import ask_map
from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.bench.histogram import Latencies
from tools.bench.official import OfficialWorkload
from tools.bench.results import Phase, format_results
from tools.bench.workload import (
    DEFAULTS,
    Call,
    CoreWorkload,
    Tally,
    WorkloadError,
    check_reply,
    read_properties,
    workload_text,
)
from tools.common.checkout import origin
from tools.common.entry_point import complain, run_tool
from tools.common.options import CLIENTS_MAX, Parser, add_shared, whole
from tools.common.transcript import Progress, print_result
from tools.course.facts import driver_facts, format_facts
from tools.course.observation import Observation
from tools.harness.fleet import Completion, Fleet
from tools.recipes import certificates

READY = Call("READ", b"GET madkv-bench-ready", b"madkv-bench-ready", False, -1, [])
"""Warm-up call that every client completes before timing starts, to exclude start-up and connection time."""
STALL_SECONDS_DEFAULT = 120.0
SHOWN_CHARACTERS = 200
EXTRA_PAIRS_SHARE_MAX = 0.05
"""Scans also meet a few records that other clients of the same run are just inserting."""


class BenchError(Exception):
    """The benchmark cannot continue: a client exited, returned an incorrect response, or stalled."""


class Source(Protocol):
    """A generator of benchmark calls."""

    def load(self) -> Iterator[Call]: ...

    def calls(self, client: int) -> Iterator[Call]: ...

    def acknowledged(self, call: Call) -> None: ...


class PhaseProgress(Progress):
    """Progress display for a phase."""

    def __init__(self, name: str, calls_expected: int | None) -> None:
        super().__init__()
        self._name = name
        self._expected = calls_expected
        self._shown_ns = time.monotonic_ns()
        self._shown_calls = 0

    def show_calls(self, now_ns: int, calls: int, recent: Latencies) -> None:
        """Show progress, with the rate and latency since the last update."""
        rate = (calls - self._shown_calls) / max(1e-9, (now_ns - self._shown_ns) / 1e9)
        of = f" of {self._expected}" if self._expected else ""
        p99_us = recent.percentile_ns(99) / 1000
        self.show(f"[{self._name}] {calls}{of} calls, {rate:.0f} a second, p99 {p99_us:.0f} us")
        self._shown_ns, self._shown_calls = now_ns, calls


class Bench:
    """Drives a fleet of line clients and records their results."""

    def __init__(
        self,
        fleet: Fleet,
        source: Source,
        stall_seconds: float = STALL_SECONDS_DEFAULT,
    ) -> None:
        self._fleet = fleet
        self._source = source
        self._stall_seconds = stall_seconds
        self.partition_map: PartitionMap | None = None
        """None if the service is not partitioned."""
        self.by_partition: Counter[int] = Counter()
        """Calls per partition in the last phase. A scan is attributed to the partition of its start key."""
        self.latencies: dict[str, Latencies] = {}
        """Latencies in the last phase, by kind of call."""
        self.cpu_us_per_call = 0.0
        """The driver's own CPU time per call in the last phase."""
        self.tally = Tally()

    def ready(self) -> None:
        """Wait until every client has completed a call."""
        for number in range(len(self._fleet.clients)):
            self._fleet.send(number, READY.line)
        waited = len(self._fleet.clients)
        while waited:
            for completion in self._completions():
                waited -= 1
                assert completion.reply is not None
                if problem := check_reply(READY, completion.reply, self.tally):
                    raise self._response_error(completion.client, READY.line, completion.reply, problem)

    def stop(self) -> None:
        """Shut down the clients with STOP."""
        for number, problem in self._fleet.dismiss().items():
            raise BenchError(f"client {number} {problem}")

    def phase(
        self, name: str, streams: Sequence[Iterator[Call]], calls_expected: int | None = None, seconds: float = 0
    ) -> Phase:
        """Run each client's stream until it is exhausted, or for `seconds` if non-zero. Clients may share a stream."""
        send = self._fleet.send
        partition_of = self.partition_map.partition_of if self.partition_map else None
        by_partition = self.by_partition = Counter()
        totals = self.latencies = {}
        recent: dict[str, Latencies] = {}
        progress = PhaseProgress(name, calls_expected)
        following = [next(stream, None) for stream in streams]
        current = list(following)
        calls = 0
        # The loop creates no reference cycles, and a GC pause would show up as latency.
        gc.collect()
        gc.disable()
        cpu_started = time.process_time()
        started_ns = ended_ns = time.monotonic_ns()
        stop_ns = started_ns + int(seconds * 1e9) if seconds else None
        try:
            in_flight = 0
            for number, call in enumerate(current):
                if call is not None:
                    send(number, call.line)
                    in_flight += 1
            for number, stream in enumerate(streams):
                following[number] = next(stream, None)
            while in_flight:
                for number, called_ns, returned_ns, reply in self._completions():
                    call, upcoming = current[number], following[number]
                    if upcoming is not None and (stop_ns is None or returned_ns < stop_ns):
                        send(number, upcoming.line)
                    else:
                        upcoming = None
                        in_flight -= 1
                    current[number] = upcoming
                    assert call is not None and reply is not None
                    if problem := check_reply(call, reply, self.tally):
                        raise self._response_error(number, call.line, reply, problem)
                    if call.kind not in recent:
                        recent[call.kind] = Latencies()
                    recent[call.kind].record(returned_ns - called_ns)
                    if partition_of is not None:
                        by_partition[partition_of(call.key)] += 1
                    if call.kind == "INSERT":
                        self._source.acknowledged(call)
                    calls += 1
                    ended_ns = returned_ns
                    if upcoming is not None:
                        following[number] = next(streams[number], None)
                if ended_ns > progress.due_ns:
                    progress.show_calls(ended_ns, calls, merged(totals, recent))
        finally:
            self.cpu_us_per_call = (time.process_time() - cpu_started) / max(1, calls) * 1e6
            progress.clear()
            gc.enable()
        merged(totals, recent)
        return Phase.of(ended_ns - started_ns, totals)

    def _completions(self) -> list[Completion]:
        """Wait for at least one completion. Every completion returned has a reply."""
        completions = self._fleet.wait(self._stall_seconds)
        deadline = time.monotonic() + self._stall_seconds
        while not completions:
            self._check_alive()
            if time.monotonic() >= deadline:
                raise BenchError(f"no client has responded for {self._stall_seconds:.0f} s{self._stderr_tail()}")
            completions = self._fleet.wait(self._stall_seconds)
        for completion in completions:
            if completion.reply is None:
                raise self._exit_error(completion.client)
        return completions

    def _check_alive(self) -> None:
        """Detect a client that exited between two calls, whose pending call would never complete."""
        for client in self._fleet.clients:
            if client.ended and client.pending:
                raise self._exit_error(client.number)

    def _exit_error(self, number: int) -> BenchError:
        client = self._fleet.clients[number]
        try:
            status = f"exited with status {client.process.wait(1.0)}"
        except subprocess.TimeoutExpired:
            status = "closed its output"
        for _ in range(3):  # its last output may still be in the pipe
            self._fleet.wait(0.05)
        return BenchError(f"client {number} {status} during a call{self._stderr_tail(number)}")

    def _stderr_tail(self, number: int | None = None) -> str:
        said = [
            f"\n  client {client.number}: {line}"
            for client in self._fleet.clients
            if number in (None, client.number)
            for line in client.stderr_lines[-5:]
        ]
        return ("; last on stderr:" + "".join(said[:20])) if said else "; nothing on stderr"

    @staticmethod
    def _response_error(number: int, line: bytes, reply: bytes, why: str) -> BenchError:
        call, answer = (repr(text[:SHOWN_CHARACTERS])[2:-1] for text in (line, reply))
        return BenchError(f"client {number} gave a wrong answer: {why}\n  call:   {call}\n  answer: {answer}")


def merged(totals: dict[str, Latencies], recent: dict[str, Latencies]) -> Latencies:
    """Move `recent` into `totals`, kind by kind. Return the moved latencies as one histogram."""
    combined = Latencies()
    for kind, latencies in recent.items():
        totals.setdefault(kind, Latencies()).merge(latencies)
        combined.merge(latencies)
    recent.clear()
    return combined


def counted(clients: int) -> str:
    """Format a client count."""
    return "1 client" if clients == 1 else f"{clients} clients"


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line, accepting `name=value` for options and `-p name=value` for properties."""
    joined: list[str] = []
    for word in argv:
        if joined and joined[-1] == "-p":
            joined[-1] = "-p" + word
        else:
            joined.append(word)
    parser = Parser(prog="tools.bench.run", description="Run one YCSB workload against a service.")
    parser.add_argument("nclis", type=whole, help=f"number of clients, 1 to {CLIENTS_MAX}, each a process of its own")
    parser.add_argument("wload", help="a letter from a to f, or the path of a YCSB property file")
    add_shared(parser, "module", "address", "just", "log", "tls")
    parser.add_argument(
        "--ops", type=whole, help="operations per client (default: the workload's operationcount, 10000)"
    )
    parser.add_argument("--records", type=whole, help="records to load (default: the workload's recordcount, 10000)")
    parser.add_argument("--seed", type=whole, default=1, help="the same seed gives the same requests (default: 1)")
    parser.add_argument("--seconds", type=float, default=0, help="time limit of the run phase (default: 0, none)")
    parser.add_argument(
        "--stall",
        type=float,
        default=STALL_SECONDS_DEFAULT,
        help="give up when no client has responded for this many seconds (default: 120)",
    )
    parser.add_argument(
        "--ycsb", choices=("yes", "no"), default="no", help="requests from the official YCSB in ycsb/ (default: no)"
    )
    parser.add_argument("--ycsb-home", type=Path, default=Path("ycsb"), help="its directory (default: ycsb)")
    parser.add_argument(
        "-p",
        dest="properties",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="set a property of the workload; may be repeated",
    )
    arguments = parser.parse_args(joined)
    if len(arguments.wload) == 1:
        arguments.wload = arguments.wload.lower()
    if not 1 <= arguments.nclis <= CLIENTS_MAX:
        parser.error(f"the number of clients must be 1 to {CLIENTS_MAX}")
    if arguments.seconds < 0 or arguments.stall <= 0:
        parser.error("seconds must not be negative, and stall must be positive")
    return arguments


def overrides(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the workload properties set on the command line."""
    properties = {}
    for word in arguments.properties:
        name, equals, value = word.partition("=")
        if not equals or name not in DEFAULTS:
            raise WorkloadError(f"not a property: {word!r} (known: {', '.join(DEFAULTS)})")
        properties[name] = value
    if arguments.ops is not None:
        properties["operationcount"] = str(arguments.ops)
    if arguments.records is not None:
        properties["recordcount"] = str(arguments.records)
    return properties


def distortion(tally: Tally, module: str) -> str | None:
    """Return a warning if the benchmark has met records that it did not write."""
    effects = []
    if tally.overwritten:
        effects.append(f"{tally.overwritten:,} of the inserts overwrote one (counting the load phase)")
    extra_share = tally.pairs_extra / max(1, tally.pairs_wanted)
    if extra_share > EXTRA_PAIRS_SHARE_MAX:
        effects.append(f"scans returned {1 + extra_share:.1f} times as many pairs as intended")
    if not effects:
        return None
    if module == "p1":
        afresh = "restart the in-memory server"
    else:
        afresh = "stop all nodes, and start them on new directories (with another backer_prefix)"
    return f"records of an earlier run distort these figures: {', and '.join(effects)}. To start afresh, {afresh}."


def run(arguments: argparse.Namespace) -> str:
    """Run the benchmark and return its output."""
    text = workload_text(arguments.wload)
    properties = {**read_properties(text), **overrides(arguments)}
    clients: int = arguments.nclis
    core = CoreWorkload(properties, arguments.seed, clients)  # validates the properties for either source
    official = arguments.ycsb == "yes"
    source: Source = OfficialWorkload(arguments.ycsb_home, text, properties, clients) if official else core
    command = [arguments.just, f"{arguments.module}::client", arguments.address]
    print(f"starting {counted(clients)}: {shlex.join(command)}", file=sys.stderr)
    with Fleet(command, clients) as fleet:
        bench = Bench(fleet, source, arguments.stall)
        bench.ready()
        # Fetch the map only once the service is known to be up.
        partition_map = bench.partition_map = ask_map(arguments.address)
        observation = Observation(arguments.address, partition_map)
        load = source.load()
        load_phase = bench.phase("Load", [load] * clients, core.record_count)
        streams = [source.calls(client) for client in range(clients)]
        run_phase = bench.phase("Run", streams, core.operation_count * clients, arguments.seconds)
        cpu_us = bench.cpu_us_per_call
        bench.stop()
    facts = driver_facts() | observation.facts()
    facts["time limit"] = f"{arguments.seconds:g} s" if arguments.seconds else "none"
    if scans := run_phase.latencies.get("SCAN"):
        facts["pairs per scan"] = f"{(bench.tally.pairs_wanted + bench.tally.pairs_extra) / scans.count:.0f}"
    if not observation.was_empty and (warning := distortion(bench.tally, arguments.module)):
        facts["WARNING"] = warning
    operations = f"up to {core.operation_count}" if arguments.seconds else core.operation_count
    partitions = (
        [f"s{number} {bench.by_partition[number]:,}" for number in range(len(partition_map.replicas))]
        if partition_map
        else []
    )
    name = f"workload {arguments.wload}" if len(arguments.wload) == 1 else arguments.wload
    of = "the official YCSB" if official else f"the built-in generator, seed {arguments.seed}"
    return "\n".join(
        [
            f"# YCSB {name}: {counted(clients)}, {core.record_count} records, {operations} operations each",
            f"# requests from {of}; every answer was checked",
            origin(),
            f"# driver: {cpu_us:.1f} us of CPU a call in the run phase",
            *(
                [f"# calls of the run phase by partition, a scan where it begins: {', '.join(partitions)}"]
                if partitions
                else []
            ),
            format_facts(facts),
            format_results({"Load": load_phase, "Run": run_phase}),
        ]
    )


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    arguments = parse_arguments(sys.argv[1:] if argv is None else argv)
    interrupt_on_terminate()
    try:
        if arguments.log:
            arguments.log.parent.mkdir(parents=True, exist_ok=True)
            if arguments.log.is_file():  # never remove a device
                arguments.log.unlink()  # a stale result must not be mistaken for that of a failed run
        certificates.use_tls(arguments)
        output = run(arguments)
        if arguments.log:
            arguments.log.write_text(output + "\n")
        print_result(output)
    except (BenchError, WorkloadError, certificates.CertificatesError) as error:
        complain(f"madkv bench: {error}")
        return 1
    return 0


if __name__ == "__main__":
    run_tool("madkv bench", main)
