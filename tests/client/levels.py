"""Makes the stores in a test's process behave like those that have no versions."""

import pytest

from madkv.levels import VERSIONS_LEVEL


def stay_below_versions(monkeypatch: pytest.MonkeyPatch, *, ignores_fields: bool = False) -> None:
    """Let new groups stay at the level of a store whose upgrade is not finished.

    With `ignores_fields`, they also respond as if they did not know `versions` and `since`, like servers of 0.12.0.
    """
    monkeypatch.setattr("tools.fixtures.replicas.LATEST", VERSIONS_LEVEL - 1)
    monkeypatch.setattr("madkv.contrib.twisted_testing.raise_to_latest_level", lambda replica: None)
    if ignores_fields:
        monkeypatch.setattr("madkv.client.coordination.store_ops.WITH_VERSIONS", b"")
        for module in "madkv.server.commands.scans", "madkv.wire.changes":
            monkeypatch.setattr(f"{module}.wants_versions", lambda box: False)
            monkeypatch.setattr(f"{module}.take_since", lambda box: 0)
