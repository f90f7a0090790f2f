"""A machine whose directory was replaced with an older copy tells the operator so."""

import copy
from pathlib import Path

from twisted.logger import capturedLogs, formatEvent

from madkv.monitor.metrics import _of_raft
from madkv.monitor.probes import process_not_ready
from madkv.state.operations import Tick
from tests.node.simulated_machines import Store


def test_an_old_copy_counts_as_damaged_and_is_not_ready(tmp_path: Path) -> None:
    store = Store(tmp_path, 3)
    first, _, third = store.machines
    store.run(1)
    old = copy.deepcopy(third.directories[0].disk)
    first.hosts[0].replica.propose(Tick(), lambda outcome: None)
    store.run(1)
    third.kill()
    third.directories[0].disk = old
    with capturedLogs() as events:
        third.start()
        store.run(5)
    (line,) = [line for line in map(formatEvent, events) if "has lost entries" in line]
    assert "an old copy of its directory may have been restored" in line
    assert third.hosts[0].status()["damage"] == "it has lost entries that it had acknowledged"
    assert "has lost entries" in process_not_ready([node.internals() for node in third.nodes])[0]
    metrics = {metric.name: metric for metric in _of_raft(third.hosts[0].replica.core, 0)}
    assert metrics["madkv_raft_is_voter"].samples[0].value == 0
    assert not third.exit_message
