"""A separate daemon beside nodes that are too old. tests/e2e tries that with real releases."""

import sys
from types import SimpleNamespace

import pytest

from madkv.levels import FLOOR, NO_OLDER_PEERS_LEVEL
from madkv.status import query
from madkv.storage.directory.directory import IDENTITY_FILE, Identity
from madkv.tap.daemon import _VersionCheck

OLD = {"cluster": "ours", "version": "0.11.0"}


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start(layout, status):
        statuses = {"kv0:3666": status, "kv1:3777": OLD}
        (tmp_path / IDENTITY_FILE).write_text(Identity("ours", "s0", bytes(16), layout).to_json())
        monkeypatch.setattr(query, "ask_statuses", lambda addresses, files: [statuses[at] for at in addresses])
        check = _VersionCheck(SimpleNamespace(tls_files=None, refuse=sys.exit), tmp_path, [("kv0", 3666)])
        check.startService()
        return check

    return start


def test_a_daemon_with_an_old_directory_refuses_to_start_beside_an_old_node(start):
    with pytest.raises(SystemExit, match=r"kv0:3666 runs MadKV 0\.11\.0 or older"):
        start(FLOOR, OLD)


def test_a_daemon_also_asks_the_nodes_that_a_manager_names(start):
    with pytest.raises(SystemExit, match="kv1:3777 runs"):
        start(1, OLD | {"version": "0.12.0", "nodes": {"s0.1": {"address": "kv1:3777"}}})


@pytest.mark.parametrize(
    ("layout", "status"),
    [
        (NO_OLDER_PEERS_LEVEL, OLD),
        (1, OLD | {"version": "0.12.0"}),
        (1, OLD | {"cluster": "theirs"}),
        (1, query.NoStatus()),
    ],
    ids=["no way back", "recent node", "another cluster", "no response"],
)
def test_a_daemon_starts_otherwise(start, layout, status):
    assert start(layout, status).running
