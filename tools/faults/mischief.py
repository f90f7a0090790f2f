"""The thread that does the faults of a case while clients call the cluster."""

import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Self

import psutil

from madkv.local.cluster import ClusterError, listed
from madkv.partitions import PartitionMap
from madkv.topology import NodeId
from tools.common.checkout import ROOT
from tools.course.fuzz import FuzzFailed, Run
from tools.faults.figures import Fault
from tools.harness.cluster import Cluster

LOOK_SECONDS = 0.02
MEMORY_SECONDS = 0.1
"""Between two looks at the memory of the nodes."""
RECOVER_SECONDS_MAX = 60.0
"""From the end of a fault until its nodes have caught up; and until a group has a leader."""
CALLS_AFTER_FAULT = 50
"""Calls that are answered after one fault before the next one begins."""
ROUND_SECONDS = 60.0
"""After this time the answers are checked at the next opportunity, and clients go on with new keys."""


class _Over(Exception):
    """The run has ended."""


class Mischief(AbstractContextManager["Mischief"]):
    """Runs `act` on a thread while clients call the cluster (see `fuzz.fuzz`, `beside`).

    `act` may take several runs of the clients: a run that has lasted for ROUND_SECONDS ends where `act` yields next.
    When `act` fails, so does the run. When the run breaks off, so does `act`, at its next wait.
    """

    def __init__(
        self,
        cluster: Cluster,
        partition_map: PartitionMap,
        act: Callable[["Mischief"], Iterator[None]],
        say: Callable[[str], None],
    ) -> None:
        self.cluster = cluster
        self.faults: list[Fault] = []
        self.most_bytes: dict[NodeId, int] = {}
        """The most memory that each node was seen to use, without the pages of files."""
        self.is_done = False
        """Whether `act` has come to its end."""
        self.run: Run
        self._map = partition_map
        self._steps = act(self)
        self._say = say
        self._over = threading.Event()
        self._thread: threading.Thread
        self._began_ns = time.monotonic_ns()
        self._measured = 0
        self._memory_due = 0.0

    def beside(self, run: Run) -> Self:
        """Go on next to this run, when entered."""
        self.run = run
        return self

    def __enter__(self) -> Self:
        self._thread = threading.Thread(target=self._work, name="mischief")
        self._thread.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._over.set()
        self._thread.join()
        if kind is None and self.run.broken:
            raise FuzzFailed(self.run.broken)
        self._over.clear()
        for fault in self.faults[self._measured :]:
            fault.measure(self._map, self.run.history)
        self._measured = len(self.faults)

    def join(self) -> None:
        """Wait until `act` has finished with this run."""
        self._thread.join()

    def _work(self) -> None:
        ends = time.monotonic() + ROUND_SECONDS
        try:
            for _ in self._steps:
                if time.monotonic() >= ends:
                    break
            else:
                self.is_done = True
            self.run.enough = True
        except _Over:
            pass
        except ClusterError as error:
            self.run.broken = str(error)
        except Exception as error:  # a mistake in `act`; it must not be lost with its thread
            self.run.broken = repr(error)

    # --- For `act` ----------------------------------------------------------------------------------------------------

    def wait(self, seconds: float) -> None:
        """Let time pass. Raises ClusterError when a node has ended by itself."""
        ends = time.monotonic() + seconds
        while True:
            left = ends - time.monotonic()
            if self._over.wait(max(0.0, min(left, MEMORY_SECONDS))):
                raise _Over
            self.cluster.check("by itself")
            self._look_at_memory()
            if left <= MEMORY_SECONDS:
                return

    def _look_at_memory(self) -> None:
        if time.monotonic() < self._memory_due:
            return
        self._memory_due = time.monotonic() + MEMORY_SECONDS
        for node in self.cluster.shape.nodes():
            if pid := self.cluster.pid(node):
                self.most_bytes[node] = max(self.most_bytes.get(node, 0), _memory_bytes(pid))

    def wait_until(self, holds: Callable[[], bool], what: str, seconds: float = RECOVER_SECONDS_MAX) -> None:
        """Wait for something at the cluster. Raises ClusterError when it takes too long."""

        def holds_or_over() -> bool:
            self.wait(0)
            return holds()

        self.cluster.wait_until(holds_or_over, what, seconds)

    def wait_for_calls(self, count: int) -> None:
        """Wait until clients have this many answers in all."""
        while len(self.run.history) < count:
            self.wait(LOOK_SECONDS)

    def let_them_call(self) -> None:
        """Wait until clients have CALLS_AFTER_FAULT more answers."""
        self.wait_for_calls(len(self.run.history) + CALLS_AFTER_FAULT)

    def let_each_call(self, clients: int) -> None:
        """Wait until each of these clients has the answer to a call that it has made from now on."""
        now_ns = time.monotonic_ns()

        def have_called() -> bool:
            return len({each.client for each in self.run.history if each.called_ns > now_ns}) >= clients

        self.wait_until(have_called, "a call of each client")

    def wait_for_end(self, node: NodeId, press: Callable[[], None]) -> int:
        """Return the exit status of a node that should end by itself. Raises ClusterError if it goes on.

        `press` is called again and again meanwhile.
        """
        process = self.cluster.process(node)
        deadline = time.monotonic() + RECOVER_SECONDS_MAX
        while self.cluster.is_running(node):
            press()
            if self._over.wait(LOOK_SECONDS):
                raise _Over
            if time.monotonic() > deadline:
                raise ClusterError(f"{node} goes on, but should have ended:\n{self.cluster.log_tail(node)}")
        status = process.wait()
        self.cluster.kill(node)  # so that it counts as ended by the case
        return int(status)

    def leader(self, group: str) -> NodeId:
        """Return the leader of a group; wait until it has one."""
        found: list[NodeId] = []

        def look() -> bool:
            found.extend(filter(None, [self.cluster.leader(group)]))
            return bool(found)

        self.wait_until(look, f"a leader of {group}")
        return found[0]

    def terms(self) -> dict[NodeId, int | None]:
        """Return the term of each node; None if it does not answer."""
        return {node: (status or {}).get("term") for node, status in self.cluster.statuses().items()}

    def elections(self, before: dict[NodeId, int | None]) -> list[str]:
        """Return the nodes whose term has changed since, and how."""
        return [
            f"{node} {before[node]} to {term}"
            for node, term in self.terms().items()
            if None not in (term, before[node]) and term != before[node]
        ]

    def run_program(self, module: str, *words: str) -> str:
        """Run a Python module next to the clients until it ends; return its output. Raises ClusterError if it fails."""
        with (
            tempfile.TemporaryFile() as output,
            subprocess.Popen(
                [sys.executable, "-m", module, *words],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            ) as process,
        ):
            try:
                while process.poll() is None:
                    self.wait(LOOK_SECONDS)
            finally:
                process.kill()
            output.seek(0)
            text = output.read().decode(errors="backslashreplace").strip()
        if process.returncode:
            raise ClusterError(f"{module} failed: {text.splitlines()[-1] if text else f'status {process.returncode}'}")
        return text

    def tell(self, text: str) -> None:
        """Say what happens, with the time and the number of answers so far."""
        seconds = (time.monotonic_ns() - self._began_ns) / 1e9
        self._say(f"  [{seconds:6.2f} s, {len(self.run.history):,} calls answered] {text}")

    def fault(
        self,
        what: str,
        nodes: Sequence[NodeId],
        strike: Callable[[], object],
        heal: Callable[[], object],
        seconds: float = RECOVER_SECONDS_MAX,
    ) -> None:
        """Do something to nodes, undo it (`heal` lets time pass first), and wait until they have caught up."""
        named = listed(nodes)
        self.tell(f"{what}: {named}")
        began_ns = time.monotonic_ns()
        strike()
        heal()
        healed_ns = time.monotonic_ns()
        self.wait_until(self.cluster.catching_up(nodes), f"the catching up of {named}", seconds)
        recovered_ns = time.monotonic_ns()
        self.faults.append(Fault(what, tuple(nodes), began_ns, healed_ns, recovered_ns))
        self.tell(f"over after {(recovered_ns - began_ns) / 1e9:.2f} s: {named}")
        # So that the clients' recovery counts for this fault and not for the next one.
        self.let_them_call()


def _memory_bytes(pid: int) -> int:
    """Return the memory of a process, without the pages of files if the system tells them apart; 0 if it has ended."""
    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    return int(memory.rss - getattr(memory, "shared", 0))
