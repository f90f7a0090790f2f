"""The harness tells a node that is slow from one that is gone."""

from pathlib import Path

import psutil
import pytest

from madkv.status.query import ask
from madkv.wire import codec
from tools.harness.machines import Machines, PeerMachines

pytestmark = pytest.mark.slow


class Stalled(Machines):
    """A store whose paused machine continues once a poll has failed."""

    def check(self, when: str) -> None:
        super().check(when)
        self.resume(self.machines[0])


def test_queries_outlast_a_stall_but_report_a_refusal(tmp_path: Path) -> None:
    with Stalled(tmp_path, 1) as store:
        (machine,) = store.machines
        store.pause(machine)
        assert store.all_statuses()
        store.pause(machine)
        assert store.partition_map().cluster
        address = store.address
        store.pause(machine)
        assert store.wait_for(lambda: ask(address, codec.STATUS), "the status")
        store.kill(machine)
        with pytest.raises(ConnectionRefusedError):
            store.wait_for(lambda: ask(address, codec.STATUS), "the status")


def test_the_leader_of_a_partition_is_found_and_paused_with_its_machine(tmp_path: Path) -> None:
    """With --partitions, a server has a process and a port of its own."""
    with PeerMachines(tmp_path, 1, partitions=2) as store:
        (machine,) = store.machines
        assert store.wait_for(lambda: store.leader("s1"), "a leader") == machine
        processes = store.processes(machine)
        store.pause(machine)
        store.wait_until(lambda: [each.status() for each in processes] == [psutil.STATUS_STOPPED] * 3, "the pause")
        store.resume(machine)
        store.wait_until(store.catching_up([machine]), "the machine to respond")
