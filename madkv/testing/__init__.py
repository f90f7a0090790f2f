"""Keeps released commands such as `python -m madkv.testing.sim` working in a checkout. The tools are in `tools/`."""

from pathlib import Path

_TOOLS = Path(__file__).resolve().parents[2] / "tools"
__path__ = [str(_TOOLS / name) for name in ("faults", "testing", "course", "recipes", ".")]
