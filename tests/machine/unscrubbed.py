"""`python -m tests.machine.unscrubbed start ...` runs a machine that does not scrub after its start.

It also flushes early and keeps a short log, so a small store has its pairs in the tables, and sends snapshots.
"""

import sys
from functools import partial
from unittest.mock import patch

from madkv.cli import main
from madkv.replica.integrity.scrub import PERIOD_SECONDS
from madkv.replica.interfaces import Tuning

if __name__ == "__main__":
    with (
        patch("madkv.replica.integrity.scrub.FIRST_SECONDS", PERIOD_SECONDS),
        patch("madkv.node.environment.Tuning", partial(Tuning, flush_writes=8, log_entries_kept=4)),
    ):
        sys.exit(main())
