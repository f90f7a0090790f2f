"""Faulty line clients, which the tools start through a fake `just`."""

import sys
from pathlib import Path

from tests import processes

LIAR = Path(__file__).with_name("liar.py")


def just_script(directory: Path, lie: str) -> str:
    """Write a fake `just` that starts clients with the given fault, and return its path."""
    return processes.just_script(directory / f"just-{lie}", sys.executable, str(LIAR), lie)
