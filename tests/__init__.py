"""MadKV's tests. This module holds the setup that pytest and trial share."""

import os
import sys

SEED = int(os.environ.get("MADKV_SEED", "0"))
"""Seed for random schedules and simulations. `./justw test seed=N` sets it, and CI passes a random one."""

# Skip this in the many subprocesses that tests start from this package: the import takes a quarter of a second.
if {"pytest", "twisted.trial"} & sys.modules.keys():
    from hypothesis import HealthCheck, settings

    # No time limits, because examples run on loaded hosts and under coverage. Examples follow the seed, even on CI:
    # `./justw test` passes it to pytest.
    settings.register_profile("madkv", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("madkv")
