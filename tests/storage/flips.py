"""Backward-compatible alias for `python -m tools.storage.flips`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("tools.storage.flips", run_name="__main__", alter_sys=True)
