"""`madkv remove` gives the only vote to no damaged copy, and the way on that it names works."""

from contextlib import ExitStack

import pytest

from madkv.operate import admin_client, compare
from madkv.operate.remove import remove
from madkv.status.quorum import why_needed
from madkv.status.statuses import group_of
from madkv.status.survey import survey_cluster
from madkv.wire import codec
from tests.operate.damaged import KEY, change_value, fill, flip_key
from tests.processes import (
    Process,
    StoreProcess,
    madkv,
    madkv_command,
    madkv_refusal,
    patient_queries,
    status,
    wait_until_it_survives,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


class Store:
    """Three machines. The first would get the only vote, and the last is to be removed."""

    def __init__(self, root, stack):
        self.root = root
        self._stack = stack
        self.machines = {}
        first = self.start(0)
        self.address = self.start(1, "--join", first)
        self.removal = "remove", self.start(2, "--join", first), "--address", self.address
        wait_until_it_survives(first)
        fill(first, root / "0")

    def start(self, number, *words):
        self.machines[number] = self._stack.enter_context(StoreProcess(self.root / str(number), *words))
        return self.machines[number].address

    def spoil(self, how):
        self.machines[0].stop()
        how(self.root / "0")
        self.start(0)
        wait_until_it_survives(self.address)

    def lose_last(self):
        self.machines[2].stop()
        self.await_leaders()

    def await_leaders(self):
        def has_leaders():
            statuses = survey_cluster(self.address).statuses
            return not any(why_needed(node, group_of(statuses, node.group)) for node in statuses if node.replica == 2)

        wait_until(has_leaders)

    def mark_damaged(self):
        self.machines[0].stop()
        (self.root / "0/s0.0/DAMAGED").touch()
        self._stack.enter_context(Process(madkv_command("start", "--dir", self.root / "0")))
        self.await_leaders()

    def add_and_remove(self):
        self.start(3, "--join", self.address)
        done = madkv(*self.removal)
        assert done.returncode == 0, done
        wait_until_it_survives(self.address)

    def assert_intact(self):
        assert madkv("compare", "--address", self.address).returncode == 0
        assert madkv("get", KEY.decode(), "--address", self.address).stdout.strip() == "1000"


@pytest.fixture
def store(tmp_path):
    with patient_queries(), ExitStack() as stack:
        yield Store(tmp_path, stack)


def test_an_outvoted_copy_is_rebuilt_before_the_removal(store):
    store.spoil(change_value)
    assert "wait for the rebuild" in madkv_refusal(1, *store.removal)
    wait_until(lambda: "s0.0 was rebuilt" in status(store.address))
    wait_until_it_survives(store.address)
    assert madkv(*store.removal).returncode == 0
    store.assert_intact()


def test_beside_a_damaged_copy_a_machine_is_added_first(store):
    store.spoil(flip_key)
    store.lose_last()
    for options in (), ("--without-comparison",):  # The second time, the damage is known.
        assert "Add a machine at another address first" in madkv_refusal(1, *store.removal, *options)
    store.add_and_remove()
    store.assert_intact()


def test_the_operator_decides_between_two_different_copies(store):
    store.spoil(change_value)
    store.lose_last()
    assert "create an empty file DAMAGED" in madkv_refusal(1, *store.removal)
    store.mark_damaged()
    store.add_and_remove()
    store.assert_intact()


def test_the_comparison_can_be_skipped(store):
    store.spoil(change_value)
    store.lose_last()
    assert madkv(*store.removal, "--without-comparison").returncode == 0


@pytest.mark.parametrize("restarted", [[0], [0, 2]], ids=["one copy", "the quorum"])
def test_a_comparison_that_is_interrupted_changes_nothing(store, restarted, monkeypatch, capfd):
    run = compare.Comparison.run

    def run_during_restart(comparison):
        for number in restarted:
            store.machines[number].stop()
        try:
            with monkeypatch.context() as patch:
                patch.setattr(admin_client, "LEADERLESS_SECONDS_MAX", 2)
                run(comparison)
        finally:
            for number in restarted:
                store.start(number)
            wait_until_it_survives(store.address)

    monkeypatch.setattr(compare, "RETRY_SECONDS", 0)
    monkeypatch.setattr(compare.Comparison, "run", run_during_restart)
    assert remove(store.machines[2].address, store.address) == 1
    assert "--without-comparison" in capfd.readouterr().err
    monkeypatch.setattr(compare.Comparison, "run", run)
    assert "2 machines are left" in madkv(*store.removal).stdout


def test_a_machine_is_removed_after_a_failed_comparison_only_without_it(store, monkeypatch, capfd):
    monkeypatch.setattr(compare, "RETRY_SECONDS", 0)
    monkeypatch.setattr(codec, "COMPARE", codec.COMPARE.replace(b"Compare", b"Unknown"))
    assert remove(store.machines[2].address, store.address) == 1
    said = capfd.readouterr().err
    assert "--without-comparison" in said
    assert remove(store.machines[2].address, store.address, without_comparison=True) == 0


def test_a_second_lost_machine_does_not_prevent_the_removal(store):
    store.start(3, "--join", store.address)
    wait_until_it_survives(store.address)
    store.machines[3].stop()
    store.lose_last()
    done = madkv(*store.removal)
    assert done.returncode == 0 and "warning" not in done.stderr, done
