"""Run a Python program under a sampling profiler driven by CPU time or wall-clock time.

Usage: `python -m tools.bench.sampler OUT CLOCK PROGRAM [ARGUMENT]...`, where PROGRAM is a script, or `-m` and a module.
CLOCK is `cpu`, `wall`, or `calls`, which counts every Python function call as a tick.

SIGUSR1 starts sampling. SIGUSR2 stops it and writes a JSON object to OUT with the seconds sampled, the CPU seconds used
(`user`, `system`) and `[thread, file, function, ticks]` rows. Each tick is attributed to the innermost Python frame,
including time in C code and the kernel. Signal handlers always run on the main thread, so a CPU tick that finds it
waiting is attributed to another, busy thread.
"""

import json
import os
import runpy
import signal
import sys
import threading
import time
from collections import Counter
from pathlib import Path
from types import FrameType

TICK_SECONDS = 0.002
WAITING = frozenset({"doPoll", "sigwait", "wait", "poll", "get", "_wait", "_run", "_lines"})
"""Functions in which a sampled thread (the main thread or a queue consumer) is blocked rather than running."""


class Sampler:
    """Counts ticks by thread, file and function."""

    def __init__(self, out: Path, clock: str) -> None:
        self._out = out
        self._is_cpu = clock == "cpu"
        self._timer = signal.ITIMER_PROF if self._is_cpu else signal.ITIMER_REAL
        self._ticks: Counter[tuple[str, str, str]] = Counter()
        self._started = (0.0, os.times())
        self._counts_calls = False
        if clock == "calls":
            self._timer = -1
            threading.setprofile(self._called)
            sys.setprofile(self._called)
        number = signal.SIGPROF if self._is_cpu else signal.SIGALRM
        for each, handler in ((number, self._tick), (signal.SIGUSR1, self._start), (signal.SIGUSR2, self._stop)):
            signal.signal(each, handler)

    def _start(self, number: int, frame: FrameType | None) -> None:
        self._ticks.clear()
        self._started = (time.monotonic(), os.times())
        if self._timer < 0:
            self._counts_calls = True
        else:
            signal.setitimer(self._timer, TICK_SECONDS, TICK_SECONDS)

    def _stop(self, number: int, frame: FrameType | None) -> None:
        self._counts_calls = False
        if self._timer >= 0:
            signal.setitimer(self._timer, 0)
        started, before = self._started
        after = os.times()
        facts = {
            "seconds": time.monotonic() - started,
            "user": after.user - before.user,
            "system": after.system - before.system,
            "ticks": [[*where, count] for where, count in self._ticks.items()],
        }
        scratch = self._out.with_suffix(".new")
        scratch.write_text(json.dumps(facts))
        scratch.replace(self._out)

    def _called(self, frame: FrameType, event: str, argument: object) -> None:
        if event == "call" and self._counts_calls:
            code = frame.f_code
            self._ticks[threading.current_thread().name, code.co_filename, code.co_name] += 1

    def _tick(self, number: int, frame: FrameType | None) -> None:
        frames = sys._current_frames()
        main = threading.main_thread().ident
        names = {thread.ident: thread.name for thread in threading.enumerate()}
        if frame is not None and main is not None:
            frames[main] = frame
        if self._is_cpu:
            running = [ident for ident, each in frames.items() if each.f_code.co_name not in WAITING]
            # Usually only one thread runs at a time, so assume the main thread unless it is waiting.
            chosen = [main] if main in running or not running else running[:1]
        else:
            chosen = list(frames)
        for ident in chosen:
            if ident is not None and ident in frames:
                code = frames[ident].f_code
                self._ticks[names.get(ident, "?"), code.co_filename, code.co_name] += 1


def main() -> None:
    """Install the sampler and run the program in this process."""
    out, clock, *program = sys.argv[1:]
    Sampler(Path(out), clock)
    if program[0] == "-m":
        sys.argv = program[1:]
        runpy.run_module(program[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = program
        runpy.run_path(program[0], run_name="__main__")


if __name__ == "__main__":
    main()
