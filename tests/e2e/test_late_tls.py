"""A store that turns TLS on is closed from then on, even if 0.12.0, which left it open, has created it."""

import pytest

from madkv import Denied
from madkv.pki import authority
from tests.certified import LOOPBACK
from tests.e2e.access import client, succeed
from tests.processes import Process, StoreProcess, patient_queries
from tests.released.machines import put_with
from tests.waiting import wait_until
from tools.harness import released
from tools.harness.cluster import Cluster
from tools.harness.ports import free_port_range

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("git_history")]


def assert_closed(address, tls):
    """Check that the program `client` can do nothing until it is given rights."""
    operator = "--address", address, *authority.options_of(tls, "operator")
    with client(address, tls) as program, pytest.raises(Denied, match="has no rights"):
        program.delete_range(start="")
    wait_until(lambda: "access is restricted" in succeed("access", *operator))
    succeed("allow", "client", "--read-all", *operator)
    with client(address, tls) as program:
        assert program.get("billing/1") == b"100"


@pytest.mark.gate
@patient_queries()
def test_a_machine_is_closed(tmp_path):
    root = tmp_path / "data"
    installed = released.shared(released.FOURTEENTH)
    address = f"{LOOPBACK}:{free_port_range(1)}"
    with Process(released.madkv(installed, "start", address, "--dir", str(root))) as old:
        old.wait_for("serving on")
        put_with(installed, address, {b"billing/1": b"100"})
    succeed("certificates", "--dir", tls := tmp_path / "own")
    with StoreProcess(root, *authority.options_of(tls, "s0")):
        assert_closed(address, tls)


@patient_queries()
def test_separate_nodes_are_closed(tmp_path):
    plain = released.MixedCluster.local(tmp_path / "cluster", 1, 1, 1)
    plain.installed = released.shared(released.FOURTEENTH)
    with plain:
        put_with(plain.installed, plain.address, {b"billing/1": b"100"})
    with Cluster(plain.shape, plain.root, tls=True) as cluster:
        assert_closed(cluster.address, cluster.certificates)
