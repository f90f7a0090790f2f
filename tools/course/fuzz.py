"""The linearizability fuzzer: many clients make random calls to a running service, and the history is checked.

Each client is a line-interface process with exactly one call in flight. Every call is recorded with its timing and
response, and `tools.linearizability` then checks the history key by key. Each run uses fresh keys, so existing data in
the store does not matter.
"""

import argparse
import gc
import secrets
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import chain
from pathlib import Path
from typing import Any

from madkv.client.core.router import Router
from madkv.errors import MadKVError, ProtocolError, TLSError, WrongPartition
from madkv.model.addresses import show_address
from madkv.model.partitions import MANAGERS, PartitionMap
from madkv.status.query import ask, ask_map
from madkv.wire import codec
from tools.common.checkout import origin
from tools.common.entry_point import complain, run_tool
from tools.common.options import CLIENTS_MAX, Parser, add_seed, add_shared, whole, words
from tools.common.transcript import Transcript
from tools.common.verdict import run_with_verdict
from tools.course.calls import Plan, sample
from tools.course.facts import driver_facts, format_facts
from tools.course.observation import Observation
from tools.harness.fleet import STOP_SECONDS, Fleet
from tools.linearizability.checker import Finding, Verdict, check
from tools.linearizability.explain import describe_violation, shortest
from tools.linearizability.history import KINDS, Operation, Ours, read_history, write_history
from tools.linearizability.lines import Call, MalformedReply, line, parse, show
from tools.recipes import certificates
from tools.sim.trace.calls import page_of_violation

CALLS_PER_CLIENT = 10_000
CALLS_MAX = 100_000
"""Without `ops`, each client makes CALLS_PER_CLIENT calls, capped at CALLS_MAX in total."""
UNLIMITED_CALLS = 10**9
CALL_SECONDS = 120.0
CHECK_SECONDS = 120.0
EXPLAIN_SECONDS = 20.0
EXPLAINED_KEYS_MAX = 5
RUN_ID_DIGITS = 12
VERDICT = "Fuzz testing result: {}"
EXIT_USAGE = 2
"""The status with which argparse exits on invalid arguments."""


class FuzzFailed(Exception):
    """A client exited, timed out or sent a malformed reply."""


class Run:
    """Drives all clients and records the history."""

    def __init__(
        self, fleet: Fleet, plan: Plan, calls_expected: int | None, call_seconds: float, out: Transcript
    ) -> None:
        self.history: list[Operation] = []
        self._fleet = fleet
        self._current: dict[int, Call] = {}
        self.follow(plan)
        self._calls_expected = calls_expected
        self._call_seconds = call_seconds
        self._out = out
        self.enough = False
        """Set by another thread to stop the run after each client's current call."""
        self.pause_seconds = 0.0
        """The pause before each call, which throttles all clients together."""
        self.broken = ""
        """A failure reason, set by another thread to abort the run."""

    def follow(self, plan: Plan) -> None:
        """Switch to this plan's calls."""
        self._plan = plan
        self._upcoming: list[Iterator[Call]] = [plan.calls(client.number) for client in self._fleet.clients]

    @property
    def keys(self) -> list[bytes]:
        """All keys that the clients may write."""
        return self._plan.keys

    def ready(self) -> None:
        """Wait until every client has answered once, so that they all start together."""
        count = len(self._fleet.clients)
        for number in range(count):
            self._send(number, Call("GET", self._plan.first_key(number)))
        for _ in self._answers():
            self._out.progress(f"starting: {len(self.history)} of {count} clients answer")

    def go(self) -> float:
        """Issue all calls and return the elapsed seconds."""
        began = time.monotonic()
        for number in range(len(self._upcoming)):
            self._send_next(number)
        for number in self._answers():
            if self.pause_seconds:
                time.sleep(self.pause_seconds)  # throttles the load
            self._send_next(number)
            if not len(self.history) % 100:
                of = f" of {self._calls_expected}" if self._calls_expected else ""
                self._out.progress(f"calling: {len(self.history)}{of} calls answered")
        return time.monotonic() - began

    def read_back(self) -> None:
        """Have the clients read every key before their next calls, to detect lost writes. Safe from any thread."""
        self._upcoming = [chain(self._reads(number), upcoming) for number, upcoming in enumerate(self._upcoming)]

    def finish(self) -> None:
        """Discard the remaining calls and read every key one last time."""
        self._upcoming = [self._reads(number) for number in range(len(self._upcoming))]
        self.enough = False
        self.go()

    def _reads(self, number: int) -> Iterator[Call]:
        """Return the calls that read a client's share of all keys."""
        return (Call("GET", key) for key in self._plan.share(number))

    def stop(self) -> None:
        """Shut the clients down with STOP. Raises FuzzFailed."""
        for number, fault in self._fleet.dismiss().items():
            raise FuzzFailed(f"client {number} {fault}")

    def abandon(self) -> None:
        """Record the unanswered calls in the history, with unknown outcomes."""
        for number, call in self._current.items():
            client = self._fleet.clients[number]
            if client.called_ns:
                self._record(number, call, client.called_ns, None, None)
        self._current.clear()

    def _send_next(self, number: int) -> None:
        call = None if self.enough else next(self._upcoming[number], None)
        if call is not None:
            self._send(number, call)

    def _send(self, number: int, call: Call) -> None:
        self._current[number] = call
        self._fleet.send(number, line(call))

    def _answers(self) -> Iterator[int]:
        """Record replies until no call is in flight, yielding each client's number as it becomes idle."""
        next_check = time.monotonic() + 1.0
        while self._current:
            for number, called_ns, returned_ns, reply in self._fleet.wait(1.0):
                call = self._current[number]
                if reply is None:
                    raise FuzzFailed(self._describe_exit(number, call))
                try:
                    result = parse(call, reply, self._plan.mark)
                except MalformedReply as error:
                    raise FuzzFailed(f"client {number}: {error}{self._log_tail(number)}") from None
                del self._current[number]
                self._record(number, call, called_ns, returned_ns, result)
                yield number
            if time.monotonic() >= next_check:
                next_check = time.monotonic() + 1.0
                self._check_for_stalls()

    def _record(self, number: int, call: Call, called_ns: int, returned_ns: int | None, result: Any) -> None:
        self.history.append(Operation(number, call.kind, call.key, call.value, called_ns, returned_ns, result))

    def _check_for_stalls(self) -> None:
        if self.broken:
            raise FuzzFailed(self.broken)
        now_ns = time.monotonic_ns()
        waiting = 0
        for number, call in self._current.items():
            seconds = (now_ns - self._fleet.clients[number].called_ns) / 1e9
            if seconds > self._call_seconds:
                raise FuzzFailed(
                    f"client {number} gave no answer to {show(line(call))} in {seconds:.0f} s{self._log_tail(number)}"
                )
            waiting += seconds > 1.0
        if waiting:
            self._out.progress(f"{len(self.history)} calls answered; {waiting} clients have waited over a second")

    def _describe_exit(self, number: int, call: Call) -> str:
        process = self._fleet.clients[number].process
        try:
            status = process.wait(STOP_SECONDS)
            how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        except subprocess.TimeoutExpired:
            how = "closed its output"
        self._fleet.wait(0)  # drain its remaining output
        return f"client {number} {how} before it answered {show(line(call))}{self._log_tail(number)}"

    def _log_tail(self, number: int) -> str:
        return self._fleet.clients[number].log_tail()


def judge(
    history: Sequence[Operation], ours: Ours, check_seconds: float, out: Transcript, page: Path | None = None
) -> bool:
    """Check a history, print the result, and return whether it passed. Write any counterexample to `page`."""
    began = time.monotonic()
    deadline = began + check_seconds
    finding = check(
        history,
        ours=ours,
        out_of_time=lambda: time.monotonic() > deadline,
        checked=lambda done, total: out.progress(f"checking: {done} of {total} keys"),
    )
    took = f"{time.monotonic() - began:.1f} s"
    if finding.verdict is Verdict.OK:
        out.say(
            f"Checked in {took}: for every key there is an order that explains all answers, "
            "and each Scan shows one point in time."
        )
    elif finding.verdict is Verdict.UNDECIDED:
        out.say(f"Not decided after {took}: {finding.why}. Raise check-seconds= or lower ops=.")
    else:
        out.say(f"Checked in {took}: {finding.why}.")
        explain(finding, min(operation.called_ns for operation in history), out, page)
    return finding.verdict is Verdict.OK


def explain(finding: Finding, origin_ns: int, out: Transcript, page: Path | None) -> None:
    """Print a minimal counterexample."""
    if not finding.broken:
        return
    deadline = time.monotonic() + EXPLAIN_SECONDS
    out.progress("shrinking the counterexample")
    few = sorted(finding.broken.items(), key=lambda broken: len(broken[1]))[:EXPLAINED_KEYS_MAX]
    counterexamples = [shortest(key, steps, lambda: time.monotonic() > deadline) for key, steps in few]
    counterexample = min(counterexamples, key=lambda counterexample: len(counterexample.steps))
    for text in describe_violation(counterexample, origin_ns):
        out.say(f"  {text}")
    if page is not None:
        page.write_text(
            page_of_violation(counterexample, finding.broken[counterexample.key], origin_ns), encoding="utf-8"
        )
        out.say(f"HTML report: {page}")


def calls_of(options: argparse.Namespace) -> int:
    """Return the number of calls per client."""
    return options.ops or min(CALLS_PER_CLIENT, CALLS_MAX // options.nclis)


def fuzz(
    options: argparse.Namespace,
    out: Transcript,
    beside: Callable[[Run], AbstractContextManager[object]] | None = None,
    is_reported: bool = True,
) -> bool:
    """Run the fuzzer, check the history, and return whether it passed.

    `beside` returns a context manager that is entered once all clients are up. It stops the run by setting `enough`.
    With `is_reported`, the output includes the facts that a report needs.
    """
    conflict = options.conflict == "yes"
    run_id = options.run or "".join(secrets.choice("0123456789") for _ in range(RUN_ID_DIGITS))
    calls = UNLIMITED_CALLS if beside else calls_of(options)
    partition_map: PartitionMap | None = None

    def plan() -> Plan:
        covered = partition_map if options.keys is None or beside else None  # faults need calls in every partition
        return Plan(options.nclis, conflict, calls, options.seed, run_id, options.keys, covered)

    command = [options.just, f"{options.module}::client", options.address]
    shared = "the same keys" if conflict else "keys of its own" if options.nclis == 1 else "keys of their own"
    number = f"{options.nclis} client{'s' * (options.nclis > 1)}"
    each = "for as long as it takes" if beside else f"{calls:,} calls each"
    out.detail(f"Fuzz testing {options.address}: {number} on {shared}, {each}, seed={options.seed}")
    out.detail(f"Clients: {' '.join(command)}")
    out.detail(origin())
    about = {"clients": options.nclis, "conflict": options.conflict, "seed": options.seed, "run": run_id}
    failure = None
    observation = None
    with Fleet(command, options.nclis, expected_to_wait=beside is not None) as fleet:
        run = Run(fleet, plan(), None if beside else options.nclis * calls, options.call_seconds, out)
        try:
            run.ready()
            partition_map = ask_map(options.address)  # fetched only now, since the service may still have been starting
            if is_reported:
                observation = Observation(options.address, partition_map)
            run.follow(plan())
            out.detail(f"Keys: {len(run.keys)}, {sample(run.keys)}; each holds this run's id {run_id}")
            warm_up = len(run.history)
            gc.disable()  # the loop creates no reference cycles
            with beside(run) if beside else nullcontext():
                seconds = run.go()
            timed = run.history[warm_up:]
            out.detail(f"{len(timed):,} calls in {seconds:.1f} s, {len(timed) / seconds:,.0f} a second: {count(timed)}")
            run.finish()
            run.stop()
        except FuzzFailed as error:
            failure = str(error)
            run.abandon()
        except KeyboardInterrupt:
            run.abandon()
            raise
        finally:
            gc.enable()
            if failure is not None or sys.exc_info()[0]:
                fleet.stop(grace_seconds=0)
            if options.history:
                write_history(options.history, about, run.history)
    if is_reported:
        out.detail(format_facts(driver_facts() | (observation.facts() if observation else {})))
    if partition_map:
        calls_of_each = by_partition(partition_map, run.history)
        out.detail(f"By partition: {calls_of_each} (a Scan counts in each partition that it touches)")
    if options.history:
        out.say(f"History: {options.history}")
    if failure is not None:
        out.say(f"Failed: {failure}")
    if not run.history:
        return failure is None
    passed = judge(run.history, lambda key: run_id.encode() in key, options.check_seconds, out, page_for(options))
    return passed and failure is None


def page_for(options: argparse.Namespace) -> Path | None:
    """Return the path of the HTML violation report, next to the history file."""
    history: Path | None = options.history
    return history and history.with_suffix(".html")


def count(history: Sequence[Operation]) -> str:
    """Format the number of calls by kind."""
    numbers = Counter(operation.kind for operation in history)
    return ", ".join(f"{numbers[kind]:,} {kind}" for kind in KINDS)


def by_partition(partition_map: PartitionMap, history: Sequence[Operation]) -> str:
    """Format the number of calls by partition. A Scan counts towards every partition that it reads."""
    numbers = Counter(
        partition
        for each in history
        for partition in (
            {owner for owner, *_ in partition_map.pieces(each.key, each.value)}
            if each.kind == "SCAN" and each.value is not None
            else (partition_map.partition_of(each.key),)
        )
    )
    return ", ".join(f"s{partition} {numbers[partition]:,}" for partition in range(len(partition_map.replicas)))


def recheck(options: argparse.Namespace, out: Transcript) -> bool:
    """Check the history of an earlier run. Return whether it passed."""
    try:
        about, history = read_history(options.history)
    except ValueError as error:
        out.say(f"Failed: {error}")
        return False
    out.say(f"Checking {options.history} again: {len(history):,} calls of {about.get('clients', 'some')} clients")
    run_id = str(about.get("run", "")).encode()
    return judge(history, lambda key: run_id in key, options.check_seconds, out, page_for(options))


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for the clients and the check."""
    add_seed(parser, "seed for reproducing the calls")
    parser.add_argument("--run", help="numeric run id embedded in all keys (default: random)")
    parser.add_argument("--keys", type=whole, help="number of keys (default: 12 per client, or at least 48 if shared)")
    parser.add_argument("--history", type=Path, help="where to write the history (default: beside the log)")
    parser.add_argument(
        "--check-seconds", type=float, default=CHECK_SECONDS, help="time limit for the check (default: %(default)g)"
    )
    parser.add_argument(
        "--call-seconds", type=float, default=CALL_SECONDS, help="time limit for each call (default: %(default)g)"
    )


def check_options(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    """Validate `ops` and the options from `add_options`. The history path defaults to a sibling of the log."""
    if (options.ops is not None and options.ops < 1) or (options.keys is not None and options.keys < 1):
        parser.error("ops and keys must be at least 1")
    if options.run is not None and not (options.run.isascii() and options.run.isdigit()):
        parser.error("the run's id must be digits")
    if options.log and not options.history:
        options.history = options.log.with_suffix(".history.jsonl")


def parse_options(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line, exiting with a message if it is invalid."""
    parser = Parser(
        prog="fuzz",
        description="Call a running service at random from many clients and check every answer. "
        "Options may be written name=value or --name=value.",
    )
    parser.add_argument("nclis", type=whole, nargs="?", help=f"number of clients, 1 to {CLIENTS_MAX}")
    parser.add_argument("conflict", choices=("no", "yes"), nargs="?", help="whether clients share their keys")
    add_shared(parser, "module", "address", "just", "log", "tls")
    parser.add_argument(
        "--ops",
        type=whole,
        help=f"calls per client (default: {CALLS_PER_CLIENT:,}, capped at {CALLS_MAX:,} in total)",
    )
    add_options(parser)
    parser.add_argument("--check-only", action="store_true", help="check the history of an earlier run again")
    options = parser.parse_intermixed_args(words(argv))
    if options.check_only:
        if not options.history:
            parser.error("check-only needs history=PATH")
        return options
    if options.nclis is None or options.conflict is None:
        parser.error("the number of clients and the conflict, yes or no, are needed")
    if not 1 <= options.nclis <= CLIENTS_MAX:
        parser.error(f"the number of clients must be 1 to {CLIENTS_MAX}")
    check_options(parser, options)
    return options


def fuzz_service(options: argparse.Namespace, out: Transcript) -> bool:
    """Fuzz an already running service and return whether it passed."""
    certificates.use_tls(options)
    return fuzz(options, out)


def address_error(options: argparse.Namespace) -> str | None:
    """Probe the address and return why clients would reject the node that answers there, or None."""
    text, is_single = options.address, options.module == "p1"
    try:
        certificates.use_tls(options)
        router = Router(text, None) if is_single else Router(None, text)
        group = 0 if is_single else MANAGERS
        for replica, address in enumerate(router.addresses(group)):
            try:
                hello = ask(show_address(address), codec.HELLO, codec.integer(b"version", codec.PROTOCOL_VERSION))
                router.check_hello(group, replica, hello)
            except OSError, ProtocolError, TLSError, WrongPartition:
                pass  # the service may start later, may support only other clients, or redirects to its managers
    except certificates.CertificatesError:
        return None  # the run will report this
    except MadKVError as error:
        return str(error)
    return None


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status: 0 if the run passed, EXIT_USAGE for an invalid address."""
    options = parse_options(sys.argv[1:] if argv is None else argv)
    if not options.check_only and (why := address_error(options)):
        complain(f"madkv fuzz: {why}")
        return EXIT_USAGE
    return run_with_verdict(
        options.log,
        lambda out: recheck(options, out) if options.check_only else fuzz_service(options, out),
        VERDICT,
        interrupted="the clients are stopped, nothing was checked.",
    )


if __name__ == "__main__":
    run_tool("madkv fuzz", main)
