"""Notices when the terminal window of a recipe closes."""

import os
import select
import signal
import threading
import time
from contextlib import suppress

HANGUP_SECONDS = 5.0
"""A SIGHUP within this time after the terminal has closed counts as its hangup."""


class Terminal:
    """This process's controlling terminal, if it has one."""

    _descriptor: int | None = None

    def watch(self) -> None:
        """Make sure that a hangup sends SIGHUP to this process, unless it ignores that, as under `nohup`."""
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
            with suppress(OSError):
                self._descriptor = os.open("/dev/tty", os.O_RDONLY)
                threading.Thread(target=self._forward_hangup, name="madkv-terminal", daemon=True).start()

    def _forward_hangup(self) -> None:
        # Only the session leader gets the signal. A shell passes it on to its jobs, but `just` does not.
        if self.has_just_closed(timeout_ms=None) and os.getsid(0) == os.getpgrp():
            os.kill(os.getpid(), signal.SIGHUP)
        time.sleep(HANGUP_SECONDS)  # A node that outlives this, as after `disown`, must reload on later signals.
        self._descriptor = None

    def has_just_closed(self, timeout_ms: int | None = 0) -> bool:
        """Return whether the terminal has closed in the last HANGUP_SECONDS, or does so before the timeout."""
        if (descriptor := self._descriptor) is None:
            return False
        poll = select.poll()
        poll.register(descriptor, 0)
        return any(events & select.POLLHUP for _, events in poll.poll(timeout_ms))
