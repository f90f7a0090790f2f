"""Runs tools whose last line is a verdict."""

from collections.abc import Callable
from pathlib import Path

from madkv.errors import MadKVError
from madkv.local.interrupts import interrupt_on_terminate
from tools.common.entry_point import EXIT_INTERRUPTED
from tools.common.transcript import Transcript


def run_with_verdict(
    log: Path | None,
    run: Callable[[Transcript], bool],
    verdict: str,
    *,
    failed: str = "Failed",
    interrupted: str = "the clients and the cluster are stopped, nothing was judged.",
) -> int:
    """Run a tool, which returns whether it passed. Print its `verdict`, and return the exit status.

    `{}` in the verdict is replaced by PASSED or FAILED. If an error stops the tool, it is printed first, after the word
    `failed`. After an interrupt, there is no verdict, but the text `interrupted`. Raises OSError if the log or stdout
    cannot be written, which `run_tool` reports.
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
