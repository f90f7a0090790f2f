"""Real machines rebuild their damaged replicas, and keep running meanwhile."""

import re
import signal
import time

import pytest

from madkv import BlockingClient
from madkv.status.quorum import voters_of
from madkv.status.survey import survey_cluster
from tests.machine.rebuilding import PAIRS, has_no_lag, three_machines
from tests.monitor.daemons import get
from tests.processes import (
    free_address,
    madkv,
    status,
    wait_until_it_survives,
)
from tests.waiting import wait_until
from tools.storage import page_damage

pytestmark = pytest.mark.slow


@pytest.mark.gate
@pytest.mark.parametrize(
    "layout",
    [
        "one port",
        pytest.param("a port per partition", marks=pytest.mark.slow),
        pytest.param("spread", marks=pytest.mark.slow),
    ],
)
def test_a_manager_and_a_server_are_rebuilt(tmp_path, layout):
    with three_machines(tmp_path, *["--partitions=2", "--splits=m"] * (layout == "a port per partition")) as store:
        if layout == "spread":
            assert madkv("split", "m", "--yes", "--address", store.address).returncode == 0
        for node in "m.0", "s0.2":  # The founder's empty manager must not found another store.
            old = store.disk(node)
            store.serve(store.damage(node))
            store.wait_for_rebuild(node)
            assert store.disk(node) != old
            wait_until(lambda node=node: not list(store.node_directory(node).glob("damaged-*")))
        store.assert_intact()
        wait_until(lambda: re.search(r"^madkv_(colocated_)?rebuilt\S* 1", metrics_of(store), re.MULTILINE))
        store.shut_down(1)  # Both new replicas have a vote.
        assert madkv("put", "a/0", "value", "--address", store.address).returncode == 0
        wait_until(lambda: "the store survives no further loss" in status(store.address))


def metrics_of(store):
    return get(f"http://{store.http}", "/metrics")[2]


def test_one_incident_may_damage_all_replicas_of_a_machine(tmp_path):
    with three_machines(tmp_path, "--partitions=2", "--splits=m") as store:
        store.launch(store.damage("m.2", "s0.2", "s1.2"))
        wait_until(lambda: "replace its disk" in (text := status(store.address)) or text.count("was rebuilt") == 3)
        assert "replace its disk" not in status(store.address)
        store.wait_for_rebuild("s1.2")
        store.assert_intact()
        store.shut_down(2)
        checked = madkv("check", tmp_path / "2")
        assert checked.returncode == 0 and "does not use" not in checked.stdout


def test_a_second_damage_within_a_day_means_a_bad_disk(tmp_path):
    with three_machines(tmp_path) as store:
        store.launch(store.damage("s0.2"))
        store.wait_for_rebuild("s0.2")
        # Rebuilds and starts are dated in whole seconds, and this start must have a later date than the rebuild.
        rebuilt_at = time.time()
        wait_until(lambda: time.time() > rebuilt_at + 2)
        old = store.disk("m.2")
        store.launch(store.damage("m.2"))
        advice = f"so replace its disk: add a machine, then run `madkv remove {store.addresses[2]}`"
        wait_until(lambda: advice in status(store.address))
        assert re.search(r"^m\.2 +damaged", status(store.address), re.MULTILINE)
        assert re.search(r"^madkv_(colocated_)?bad_disk\S* 1", metrics_of(store), re.MULTILINE)
        assert store.is_running(store.machines[2]) and store.disk("m.2") == old
        with BlockingClient(store.addresses[2]) as client:  # It finds the other managers.
            assert client.get("a/0") == b"value"
        store.add()
        store.retire(2)
        assert store.exit_status(2, 30) == 3
        wait_until_it_survives(store.address)


def test_a_replica_waits_while_its_group_needs_it(tmp_path):
    with three_machines(tmp_path) as store:
        store.shut_down(2)
        store.shut_down(1)
        (store.node_directory("s0.1") / "DAMAGED").write_text("the scrub has found damage: in the key 'secret'\n")
        old = store.disk("s0.1")
        store.launch(1, "--http", store.http)
        wait_until(lambda: "its rebuild waits: its group needs it: 2 replicas must be able" in status(store.address))
        store.wait_for_advice(f"start {store.addresses[2]}.")
        assert "(the scrub has found damage)" in status(store.address) and "secret" not in status(store.address)
        assert madkv("put", "a/0", "value", "--address", store.address).returncode == 0  # It still votes.
        assert store.disk("s0.1") == old
        assert "its data is damaged" in get(f"http://{store.http}", "/readyz")[2]
        assert "has damaged data" in madkv("transfer-leader", "s0.1", "--address", store.address).stderr
        store.http = free_address()
        store.launch(2)
        store.wait_for_rebuild("s0.1")
        store.assert_intact()


def test_the_start_after_an_abort_checks_the_files(tmp_path):
    with three_machines(tmp_path) as store:
        store.signal(1, signal.SIGABRT)
        assert store.exit_status(1) == -signal.SIGABRT
        store.serve(1)
        assert "is checked first" in store.output(1) and "damage" not in store.output(1)
        store.shut_down(1)
        store.serve(1)
        assert "is checked first" not in store.output(1)

        store.signal(1, signal.SIGABRT)
        store.exit_status(1)
        file = store.node_directory("s0.1") / "data.mdb"  # Nothing but a check reads the free list before it is used.
        page_damage.zero_page(file, page_damage.live_pages(page_damage.image_of(file))["free list"][0])
        store.launch(1)
        store.wait_for_rebuild("s0.1")
        assert "(the check after a crash has found damage)" in status(store.address)
        store.assert_intact()


# --- Following the advice for a group without a majority of intact voters ---------------------------------------------


def test_advice_to_replace_a_lost_machine_beside_a_damaged_one(tmp_path):
    with three_machines(tmp_path) as store:
        lost = store.addresses[2]
        store.shut_down(2)
        store.restart_marked(0)
        store.wait_for_advice(f"start {lost}. After a permanent loss, add a machine, then run `madkv remove {lost}`")
        store.add()
        store.retire(2)
        store.wait_for_rebuild("s0.0")
        store.assert_intact()


def test_advice_to_start_the_intact_machine_and_replace_a_damaged_one_keeps_the_writes_that_it_missed(tmp_path):
    with three_machines(tmp_path) as store:
        assert madkv("put", "a/0", "old", "--address", store.address).returncode == 0
        store.shut_down(2)
        assert madkv("put", "a/0", "value", "--address", store.address).returncode == 0
        store.restart_marked(0, 1)
        store.wait_for_advice(f"start {store.addresses[2]}. After a permanent loss, stop")
        assert "--alone" not in status(store.address)
        store.launch(2)
        store.wait_for_advice(f"add a machine, then run `madkv remove {store.addresses[0]}`")
        store.add()
        store.wait_for_advice(f"run `madkv remove {store.addresses[0]}`")
        store.retire(0)
        store.wait_for_rebuild("s0.1")
        store.assert_intact()


def test_advice_to_give_a_vote_to_the_only_intact_copy(tmp_path):
    with three_machines(tmp_path) as store:
        store.add()
        store.restart_marked(0, 1, 2)
        wait_until(lambda: status(store.address).count(f"s0, run `madkv remove {store.addresses[0]}`") == 3)
        store.retire(0)
        store.wait_for_advice(f"add a machine, then run `madkv remove {store.addresses[1]}`")
        wait_until(lambda: re.search(r"^s0\.3 +leader", status(store.address), re.MULTILINE))


@pytest.mark.parametrize("is_serving", [True, False], ids=["serving", "closed"])
def test_advice_to_go_on_alone_beside_a_damaged_sole_voter(tmp_path, is_serving):
    with three_machines(tmp_path) as store:
        store.retire(2)
        nodes = survey_cluster(store.address, require_all=False).statuses
        (voter,) = voters_of(nodes, "s0")
        other = 1 - voter
        alone = f"stop all machines, and start {store.addresses[other]} once with `madkv start --alone`"
        if is_serving:
            store.restart_marked(voter)
            store.wait_for_advice(f"stop the programs, and wait until s0.{other} has no lag. Then {alone}")
        wait_until(lambda: has_no_lag(store, f"s0.{other}"))
        if not is_serving:
            store.launch(store.damage(f"s0.{voter}"))
            store.wait_for_advice(f"{alone}. It may lack the latest writes")
        store.shut_down(0, 1)
        if is_serving:
            salvaged = madkv("export", "--salvage", tmp_path / str(voter)).stdout
            assert all(f'"{key.decode()}"' in salvaged for key in PAIRS)
        store.serve(other, "--alone")
        with BlockingClient(store.addresses[other]) as client:
            assert dict(client.pairs()) == PAIRS
