"""Keeps the transcript of the latest group, for the report of a failed test."""

from tools.sim.cores.transcript import Transcript

LINES_MAX = 150

latest = Transcript(LINES_MAX)


def begin() -> Transcript:
    """Return the transcript for a new group."""
    global latest
    latest = Transcript(LINES_MAX)
    return latest
