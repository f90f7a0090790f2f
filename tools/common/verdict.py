"""Runs tools whose last line is a verdict."""

import argparse
from collections.abc import Callable
from pathlib import Path

from madkv.errors import MadKVError
from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.entry_point import EXIT_INTERRUPTED
from tools.common.transcript import Transcript, print_result


def judge_time(options: argparse.Namespace, is_met: bool, say: Callable[[str], None] = print_result) -> bool:
    """Return whether a run may pass, given whether it met a bound on latency or throughput.

    A busy host can miss such a bound without any bug, so `time-bounds=report` only reports the miss. No other check
    may go through this function.
    """
    is_enforced: bool = options.time_bounds == "enforce"
    if not is_met:
        say("A time bound was missed." if is_enforced else "A time bound was missed; time-bounds=report allows that.")
    return is_met or not is_enforced


def run_with_verdict(
    log: Path | None,
    run: Callable[[Transcript], bool],
    verdict: str,
    *,
    failed: str = "Failed",
    interrupted: str = "the clients and the cluster are stopped, nothing was checked.",
) -> int:
    """Call `run`, which returns whether the tool passed, then print `verdict` and return the exit status.

    `{}` in the verdict becomes PASSED or FAILED. An error that stops the tool is printed first, prefixed with `failed`.
    An interrupt prints `interrupted` instead of a verdict. Raises OSError, which `run_tool` reports, if the log or
    stdout cannot be written.
    """
    interrupt_on_terminate()
    with Transcript(log) as out:
        try:
            passed = run(out)
        except KeyboardInterrupt:
            out.say(f"Interrupted: {interrupted}")
            return EXIT_INTERRUPTED
        except (OSError, UnicodeError, MadKVError) as error:  # UnicodeError: an argument cannot be printed
            out.say(f"{failed}: {error}")
            passed = False
        out.say(verdict.format("PASSED" if passed else "FAILED"))
    return 0 if passed else 1
