"""MadKV's tests. This module holds the setup that pytest and trial share."""

import os
import sys
from importlib.machinery import PathFinder

SEED = int(os.environ.get("MADKV_SEED", "0"))
"""Seed for random schedules and simulations. `./justw test seed=N` sets it."""

# Skip this in the many subprocesses that tests start from this package: the import takes a quarter of a second.
if {"pytest", "twisted.trial"} & sys.modules.keys():
    from hypothesis import HealthCheck, settings

    # No time limits, because examples run on loaded hosts and under coverage. Examples follow the seed, even on CI:
    # `./justw test` passes it to pytest.
    settings.register_profile("madkv", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("madkv")


class _WithoutRewriting:
    """Imports the product and the tools as Python does, so that the tests share their bytecode with other processes.

    pytest would compile them again to rewrite their assertions, because MadKV has a pytest plugin.
    """

    @staticmethod
    def find_spec(name, path, target=None):
        return PathFinder.find_spec(name, path) if name.startswith(("madkv.", "tools.")) else None


if "pytest" in sys.modules:
    import pytest

    sys.meta_path.insert(0, _WithoutRewriting)
    # These support modules have assertions without messages, so pytest should show the values.
    pytest.register_assert_rewrite(
        "tests.client.programs",
        "tests.machine.rebuilding",
        "tests.manager.daemons",
        "tests.manager.driven_fsm",
        "tests.server.counterparts",
        "tests.server.traffic",
        "tests.simulation.scenes",
        "tests.status.canned",
        "tests.storage.tables",
    )
