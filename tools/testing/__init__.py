"""Keeps released commands such as `python -m tools.testing.sim` working. It contains no tools."""

from pathlib import Path

_TOOLS = Path(__file__).resolve().parents[1]
__path__ = [str(_TOOLS / name) for name in ("testing", "course", "recipes", ".")]
