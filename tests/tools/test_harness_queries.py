"""The harness tells a node that is slow from one that is gone."""

from pathlib import Path

import pytest

from madkv.status.query import ask
from madkv.wire import codec
from tools.harness.machines import Machines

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
