"""`madkv remove` on real processes: machines leave without interrupting a client, and cannot return."""

import json
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.machine.data_directory import JOINING
from madkv.node.process import EXIT_REMOVED
from madkv.storage.directory.directory import IDENTITY_FILE
from tests.processes import StoreProcess, madkv, madkv_refusal, status, wait_until_it_survives

pytestmark = pytest.mark.slow


@pytest.mark.gate
def test_removed_machines_cannot_return(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def start(number: int, *words: str) -> StoreProcess:
            return stack.enter_context(StoreProcess(tmp_path / str(number), *words))

        first = start(0)
        second, third = (start(number, "--join", first.address) for number in (1, 2))
        wait_until_it_survives(first.address)
        where = [f"{number} at {machine.address}" for number, machine in enumerate((first, second, third))]
        assert f"machines: {', '.join(where)}" in status(third.address).splitlines()
        with BlockingClient(first.address) as client:
            client.put(b"k", b"before")
            line = madkv_refusal(1, "remove", "127.0.0.1:1", "--managers", first.address)
            assert "no machine of this store is at 127.0.0.1:1. It has 127.0.0.1:" in line
            # The first machine is the leader of all groups. It exits once removed.
            done = madkv("remove", first.address, "--managers", first.address)
            assert done.stdout == f"{first.address} is removed; 2 machines are left, which survive no loss: add one\n"
            assert first.wait() == EXIT_REMOVED
            why = f"this machine was removed from cluster {first.cluster}: to join again, start it on an empty"
            assert first.lines["stderr"][-1].startswith(f"madkv start: {why}")
            assert "Traceback" not in first.output
            assert why in madkv_refusal(EXIT_REMOVED, "start", "--dir", tmp_path / "0")
            assert client.swap(b"k", b"after") == b"before"
            # The only voter cannot be removed. The other machine has failed.
            line = madkv_refusal(1, "remove", second.address, "--managers", third.address)
            assert "it has the only vote" in line
            third.signal(signal.SIGKILL)
            third.wait()
            done = madkv("remove", third.address, "--managers", second.address)
            assert done.stdout == f"{third.address} is removed; 1 machine is left\n", done.stderr
            assert client.get(b"k") == b"after"
            assert "does not answer" not in status(second.address)
        # A machine that failed while joining and was removed can retry with the same directory.
        (tmp_path / "3" / "m.2").mkdir(parents=True)
        disk = json.loads((tmp_path / "2" / "m.2" / IDENTITY_FILE).read_text())["disk"]
        (tmp_path / "3" / JOINING).write_text(f"{disk}\n")
        again = start(3, "--join", second.address)
        assert again.cluster == first.cluster
        # The new machine reuses the first machine's number, and keeps it across a restart.
        assert again.stop() == 0
        assert (tmp_path / "3" / "m.0").exists()
        assert start(3).cluster == first.cluster
