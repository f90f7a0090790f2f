"""`madkv start --zone`, from the command line to the managers' record."""

import pytest

from madkv.status.query import ask_status
from tests.processes import Process, StoreProcess, madkv, madkv_command, status
from tests.waiting import wait_until
from tools.harness.ports import free_port_range

pytestmark = pytest.mark.slow


def wait_for_label(address, zone):
    def is_recorded():
        found = ask_status(address)
        expected = (zone, zone and {"0": zone})
        return isinstance(found, dict) and "nodes" in found and (found.get("zone"), found.get("zones")) == expected

    wait_until(is_recorded, lambda: status(address))


@pytest.mark.gate
def test_a_label_is_remembered_changed_and_removed(tmp_path):
    with StoreProcess(tmp_path, "--zone", "a") as store:
        wait_for_label(store.address, "a")

    record = (tmp_path / "MACHINE").read_bytes()
    refused = madkv("start", "--dir", tmp_path, "--zone", "rack 1")
    assert refused.returncode and "--zone: a zone's name has" in refused.stderr
    assert (tmp_path / "MACHINE").read_bytes() == record

    for options, zone in ([], "a"), (["--zone=b"], "b"), (["--zone="], None):
        with StoreProcess(tmp_path, *options) as store:
            wait_for_label(store.address, zone)


@pytest.mark.gate
def test_servers_in_their_own_processes_register_the_label(tmp_path):
    address = f"127.0.0.1:{free_port_range(3)}"
    with Process(madkv_command("start", address, "--dir", tmp_path, "--partitions", "2", "--zone", "a")) as store:
        store.wait_for("serving on")
        wait_for_label(address, "a")
        wait_until(lambda: "zones: a (0)" in status(address))
