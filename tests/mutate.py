"""Backward-compatible alias for `python -m tools.mutations`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("tools.mutations", run_name="__main__", alter_sys=True)
