"""Backward-compatible alias for `python -m tools.model`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("tools.model", run_name="__main__", alter_sys=True)
