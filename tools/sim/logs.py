"""Keeps the logs of simulated nodes out of the output."""

import sys
from typing import Any

from twisted.logger import globalLogBeginner


def silence_logs() -> None:
    """Suppress log output, and warnings about the generators of killed processes.

    The simulation watches the log for failures itself.
    """
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)

    def unraisable(what: Any) -> None:
        if "GeneratorExit" not in str(what.exc_value):
            sys.__unraisablehook__(what)

    sys.unraisablehook = unraisable
