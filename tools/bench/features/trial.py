"""One measurement of a workload, in a process of its own, so that its connections and tasks affect no other."""

import gc
import multiprocessing
import os
import resource
import time
import traceback
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import psutil

from tools.bench.features.interfaces import RUNTIMES, connect
from tools.bench.features.stores import Store

VALUE = b"v" * 100
TRIAL_SECONDS_MAX = 120
POLL_SECONDS, POLLS_MAX = 0.05, 20
IDLE_SHARE_MAX = 0.015
"""The share of a core below which a server process counts as idle. It still sends heartbeats."""

Workload = Callable[["Trial", Any], Awaitable[float]]
"""Takes a trial and its client, and returns the CPU seconds per operation."""


class TrialFailed(Exception):
    """A workload raised an exception, or did not finish."""


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of running processes. This reads the clock of clock_getcpuclockid(3): /proc counts 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


class Trial:
    """What a workload can use. Its keys are its own."""

    def __init__(self, store: Store, interface: str, size: int, seconds: float) -> None:
        self.store = store
        self.interface = interface
        self.runtime = RUNTIMES[interface]()
        self.size = size
        self.prefix = b"a%d/" % time.monotonic_ns()
        self.pids = [*store.pids, store.gateway.pid] if store.gateway and interface == "gateway" else [*store.pids]
        self._seconds = seconds
        self._reader, self._writer = multiprocessing.Pipe(duplex=False)

    def pairs(self, count: int, value: bytes = VALUE) -> dict[bytes, bytes]:
        """Return pairs under `prefix`. With several partitions, consecutive keys are in different ones instead."""
        prefixes = [self.prefix, b"b" + self.prefix, b"c" + self.prefix][: self.store.setup.partitions]
        return {b"%b%07d" % (prefixes[number % len(prefixes)], number): value for number in range(count)}

    def spawn(self, call: Awaitable[object], then: Callable[[None], None] = lambda _: None) -> None:
        """Await a call in a task of its own. If it fails, so does the trial."""
        self.runtime.spawn(self._guarded(call, then))

    async def gather(self, calls: Sequence[Awaitable[object]]) -> None:
        """Await the calls concurrently."""
        report, wait = self.runtime.queue()
        for call in calls:
            self.spawn(call, report)
        for _ in calls:
            await wait()

    async def measure(self, work: Callable[[], Awaitable[object]], operations: int = 1, once: bool = False) -> float:
        """Return the CPU seconds for each of the operations of `work`. Unless `once`, it is warmed up and repeated."""
        if not once:
            await work()
        before = await self._cpu_seconds_when_idle()
        deadline = time.monotonic() + (0 if once else self._seconds)
        runs = 0
        while not runs or time.monotonic() < deadline:
            await work()
            runs += 1
        return (await self._cpu_seconds_when_idle() - before) / (runs * operations)

    async def _cpu_seconds_when_idle(self) -> float:
        """Return the CPU time of all processes, with what followers and disks still do after the last response."""
        for _ in range(POLLS_MAX):
            before = cpu_seconds(self.pids)
            await self.runtime.sleep(POLL_SECONDS)
            if cpu_seconds(self.pids) - before < IDLE_SHARE_MAX * POLL_SECONDS * len(self.pids):
                break
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        return cpu_seconds(self.pids) + time.process_time() + commands.ru_utime + commands.ru_stime

    def run(self, workload: Workload) -> float:
        """Run the workload in a child process, and return its result. Raises TrialFailed."""
        child = multiprocessing.get_context("fork").Process(target=self._run_in_child, args=[workload])
        child.start()
        try:
            self._writer.close()
            result = self._reader.recv() if self._reader.poll(TRIAL_SECONDS_MAX) else f"over {TRIAL_SECONDS_MAX} s"
        except EOFError:
            result = "the client's process died"
        finally:
            for process in psutil.Process(child.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            child.kill()
            child.join()
        if isinstance(result, str):
            raise TrialFailed(f"{self.interface}: {result}")
        return result

    def _run_in_child(self, workload: Workload) -> None:
        async def work() -> None:
            self._writer.send(await workload(self, await connect(self.interface, self.store)))
            await self.runtime.sleep(TRIAL_SECONDS_MAX)  # The parent kills it, which spares closing each watch.

        os.setsid()  # Only the parent handles Ctrl-C.
        gc.freeze()  # Otherwise, a collection would copy all pages that are shared with the parent.
        self.runtime.run(self._guarded(work(), lambda _: None))

    async def _guarded(self, call: Awaitable[object], then: Callable[[None], None]) -> None:
        try:
            await call
        except Exception as error:
            reason = str(error) or traceback.extract_tb(error.__traceback__)[-1].line  # An assertion has no message.
            self._writer.send(f"{type(error).__name__}: {reason}")
        else:
            then(None)
