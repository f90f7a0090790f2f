"""Faults of the machine under a cluster, one function per case.

Each function reports what it does and sees, and raises ClusterError if a node does something wrong. The answers of the
clients are checked elsewhere.
"""

import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime

from madkv.addresses import parse_address
from madkv.local.cluster import ClusterError, listed
from madkv.topology import NodeId
from tools.faults.frozen import FrozenReads
from tools.faults.machine_disks import GROUP, MANAGERS, Stage, full, readonly, sync
from tools.faults.mischief import LOOK_SECONDS
from tools.harness.rigged import CLIENTS, RiggedCluster

CONNECTIONS, READS = 4, 10
"""Connections to each leader that is stopped, and the reads that are sent on each."""
READERS_FIRST = 1000
"""Their number in the history, well above that of the clients."""
HOUR_SECONDS = 3600
HOLD_SECONDS = 2.5
"""How long clocks are left wrong, and watched when they are right again: time for two elections."""
SLACK_SECONDS = 600
"""How far a clock that is an hour wrong may be from that, in the log."""
STEADY_SECONDS = 0.25
"""If this program did not run for so long, the machine is busy: that explains a slow call or an election, too."""
CALL_SECONDS_MAX = 1.0
"""How long a call may take while clocks are set."""
GARBAGE = b"\xff" * 64


# --- A process that stands still --------------------------------------------------------------------------------------


def frozen(stage: Stage) -> None:
    """The leader of each partition stands still and is sent reads. Others take over, and then it goes on."""
    mischief, cluster = stage.mischief, stage.cluster
    groups = [group for group in cluster.shape.groups if group != MANAGERS]
    leaders = [mischief.leader(group) for group in groups]
    partition_map = cluster.partition_map()
    with ExitStack() as stack:
        reads: list[FrozenReads] = []
        for leader in leaders * CONNECTIONS:
            keys = [key for key in mischief.run.keys if partition_map.partition_of(key) == leader.partition]
            address, first = cluster.shape.address(leader), READERS_FIRST + len(reads) * READS
            reads.append(stack.enter_context(FrozenReads(address, keys, first)))

        def strike() -> None:
            for number, leader in enumerate(leaders):
                for each in reads[number :: len(leaders)]:
                    each.send()
                cluster.pause(leader)
                stack.callback(cluster.resume, leader)  # also after an error

        def heal() -> None:
            thaws = time.monotonic() + stage.seconds
            others = [mischief.leader(group) for group in groups]
            mischief.tell(f"{listed(others)} lead meanwhile")
            if set(others) & set(leaders):
                raise ClusterError("a node that stands still is said to lead")
            mischief.let_them_call()
            pause = max(LOOK_SECONDS, (thaws - time.monotonic()) / (READS - 1))
            for _ in range(1, READS):
                for each in reads:
                    each.send()
                mischief.wait(pause)
            for leader in leaders:
                cluster.resume(leader)
            answers = [answer for each in reads for answer in each.answers()]
            mischief.run.history.extend(answers)
            refused = sum([each.refused for each in reads], Counter())
            mischief.tell(
                f"{sum(each.sent for each in reads)} reads were sent to those that were stopped; when they went on, "
                f"{len(answers)} were answered, and refused: "
                + (", ".join(f"{count} {name}" for name, count in refused.items()) or "none")
            )

        mischief.fault(f"stopped (SIGSTOP) for {stage.seconds:g} s, every leader", leaders, strike, heal)


# --- Clocks -----------------------------------------------------------------------------------------------------------


class Undecided(Exception):
    """The machine is too busy to tell whether the cluster did something wrong."""


class Pulse(threading.Thread):
    """Measures the longest time for which this program did not run."""

    def __init__(self) -> None:
        super().__init__(name="pulse", daemon=True)
        self.longest_seconds = 0.0
        self._is_over = threading.Event()

    def __enter__(self) -> "Pulse":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self.join()

    def run(self) -> None:
        """Look at the clock again and again."""
        looked = time.monotonic()
        while not self._is_over.wait(LOOK_SECONDS):
            now = time.monotonic()
            self.longest_seconds = max(self.longest_seconds, now - looked - LOOK_SECONDS)
            looked = now


def clock(stage: Stage) -> None:
    """Clocks are set an hour forward and back: those of leaders, then all. Then a leader is killed."""
    mischief, cluster = stage.mischief, stage.cluster
    mischief.wait_until(cluster.catching_up(cluster.shape.nodes()), "the whole cluster")
    # The managers' group matters most: it gets no calls, so only timers keep it going.
    leaders = [mischief.leader(group) for group in cluster.shape.groups]
    _set_clocks(stage, [*map(str, leaders)], f"the clocks of {listed(leaders)} alone, which lead")
    _set_clocks(stage, [*map(str, cluster.shape.nodes()), CLIENTS], "all clocks")
    # If all timers had stopped, there would be no election at all.
    leader = mischief.leader(GROUP)

    def start_again() -> None:
        mischief.tell(f"{mischief.leader(GROUP)} leads")
        cluster.start(leader)

    mischief.fault("killed after clocks were set", [leader], lambda: cluster.kill(leader), start_again)


def _set_clocks(stage: Stage, names: list[str], what: str) -> None:
    """Set clocks an hour forward, and back. Raises ClusterError for an election or a slow call, or Undecided if the
    machine was so busy meanwhile that this may be the cause.
    """
    mischief, cluster = stage.mischief, stage.cluster
    before, calls = mischief.terms(), len(mischief.run.history)
    with Pulse() as pulse:
        mischief.tell(f"{what}: an hour forward")
        with _clocks(cluster, names):
            mischief.wait(HOLD_SECONDS)
            _see_the_clock(stage, next(node for node in cluster.shape.nodes(GROUP) if str(node) in names))
        mischief.tell(f"{what}: an hour back")
        mischief.wait(HOLD_SECONDS)
        mischief.let_them_call()
    elected = mischief.elections(before)
    took = [(each.returned_ns - each.called_ns) / 1e9 for each in mischief.run.history[calls:] if each.returned_ns]
    seen = f"terms: {', '.join(elected) or 'none changed'}; the longest of {len(took):,} calls took {max(took):.2f} s"
    mischief.tell(seen)
    judge_effect(bool(elected) or max(took) > CALL_SECONDS_MAX, pulse.longest_seconds, f"{what} were set; {seen}")


def judge_effect(has_effect: bool, still_seconds: float, what: str) -> None:
    """Raise ClusterError for an effect, or Undecided if the machine was busy for so long that this may be the cause."""
    if has_effect and still_seconds >= STEADY_SECONDS:
        raise Undecided(f"{what}; but the machine was busy, and this program did not run for {still_seconds:.2f} s")
    if has_effect:
        raise ClusterError(what)


@contextmanager
def _clocks(cluster: RiggedCluster, names: list[str]) -> Iterator[None]:
    cluster.set_clocks(names, HOUR_SECONDS)
    try:
        yield
    finally:
        cluster.set_clocks(names, 0)


def _see_the_clock(stage: Stage, node: NodeId) -> None:
    """Check that a node has the wrong time: by the line that it logs about a connection that sends garbage."""
    log = stage.cluster.log(node)
    before = log.stat().st_size
    with socket.create_connection(parse_address(stage.cluster.shape.address(node))) as connection:
        connection.sendall(GARBAGE)

        def said() -> str:
            text = log.read_bytes()[before:].decode(errors="backslashreplace")
            return next((line for line in text.splitlines() if "closed the connection" in line), "")

        stage.mischief.wait_until(lambda: bool(said()), f"a word of {node} about garbage")
    logged = datetime.strptime(said().split()[0], "%Y-%m-%dT%H:%M:%S%z")
    ahead = (logged - datetime.now(UTC)).total_seconds()
    if abs(ahead - HOUR_SECONDS) > SLACK_SECONDS:
        raise ClusterError(f"{node}'s clock is {ahead:.0f} s ahead, and not an hour: {said()}")


CASES: dict[str, Callable[[Stage], None]] = {
    "full": full,
    "readonly": readonly,
    "sync": sync,
    "frozen": frozen,
    "clock": clock,
}
NEED_DISKS = ("full", "readonly")
NEED_PRELOADING = ("sync", "clock")
