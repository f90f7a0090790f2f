"""A separate daemon beside nodes that are too old. tests/e2e tries that with real releases."""

import sys
from types import SimpleNamespace

import pytest

from madkv.levels import FLOOR
from madkv.status import query
from madkv.storage.directory.directory import IDENTITY_FILE, Identity
from madkv.tap.daemon import _VersionCheck

OLD = {"node": "s0.1", "cluster": "ours", "version": "0.13.0", "level": 8}
NAMES_OLD = {"version": "0.13.0", "level": 9, "nodes": {"s0.1": {"address": "kv1:3777"}}}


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


@pytest.mark.parametrize("version", ["0.12.0", "0.13.0"])
def test_a_daemon_with_an_old_directory_refuses_to_start_beside_an_old_node(start, version):
    with pytest.raises(SystemExit, match=r"kv0:3666 runs MadKV 0\.13\.0 or older at a format level below 9"):
        start(FLOOR - 1, OLD | {"version": version})


def test_a_daemon_also_asks_the_nodes_that_a_manager_names(start):
    with pytest.raises(SystemExit, match="kv1:3777 runs"):
        start(1, OLD | NAMES_OLD | {"node": "m.0"})


@pytest.mark.parametrize(
    ("layout", "status"),
    [
        (FLOOR, OLD),
        (1, OLD | {"level": 9}),
        (1, OLD | {"version": "0.14.0"}),
        (1, OLD | NAMES_OLD | {"node": "s0.2"}),
        (1, OLD | {"cluster": "theirs"}),
        (1, query.NoStatus()),
    ],
    ids=["no way back", "finished upgrade", "this version", "lagging replica", "another cluster", "no response"],
)
def test_a_daemon_starts_otherwise(start, layout, status):
    assert start(layout, status).running
