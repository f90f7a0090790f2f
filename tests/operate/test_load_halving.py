"""`madkv top` proposes the key that halves a partition's calls."""

import json
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from madkv import BlockingClient
from madkv.limits import SAMPLED_NAMES_MAX
from madkv.operate.admin_client import AdminClient
from madkv.operate.load_halving import candidates, hot_key, propose_by_load
from madkv.operate.spread import split_command
from madkv.server.activity import Reservoir
from tests.processes import StoreProcess, madkv, patient_queries


def test_percentiles_cover_the_whole_sample_and_need_a_hundred_calls() -> None:
    reservoir = Reservoir()
    count = 5 * SAMPLED_NAMES_MAX
    for number in range(count):
        if number < 100:
            assert reservoir.percentiles() == []
        reservoir.add(b"%06d" % number)
    assert [100 * int(key) / count for key in reservoir.percentiles()] == pytest.approx(range(100), abs=4)


def test_a_key_is_hot_with_more_than_half_of_the_calls() -> None:
    assert hot_key([b"a", b"b"]) is None
    assert hot_key([b"a", b"b", b"b", b"b"]) == (b"b", 0.75)


def test_no_candidate_is_inside_a_semaphore_whose_entries_are_gone() -> None:
    entries = [b"pool/%016x" % number for number in range(75)]
    assert candidates(entries) == []
    assert candidates(entries + [b"web"] * 25) == [(b"w", 0.25)]


def test_no_candidate_separates_a_lock_from_its_tickets() -> None:
    keys = [b"job"] * 40 + [b"job\0waiter/%016x" % number for number in range(35)]
    assert candidates(keys) == []
    assert candidates(keys + [b"web"] * 25) == [(b"w", 0.25)]


@pytest.mark.parametrize(("key", "words"), [(b"a b", "'a b'"), (b"s1", "--hex 7331"), (b"\xff", "--hex ff")])
def test_the_command_quotes_its_key(key: bytes, words: str) -> None:
    assert split_command(key) == f"madkv split {words}"


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    with patient_queries(), StoreProcess(tmp_path) as process:
        yield process.address


def top_during(address: str, keys: list[str]) -> tuple[dict[str, Any], str]:
    """Return what `top` says of s0 in JSON, and its text, while a client reads these keys."""
    with BlockingClient(address) as client, ThreadPoolExecutor(max_workers=1) as pool:
        client.get_many(keys)
        runs = [pool.submit(madkv, "top", "--seconds=2", "--address", address, *more) for more in (["--json"], [])]
        while not all(each.done() for each in runs):
            client.get_many(keys)
    return json.loads(runs[0].result().stdout)["partitions"][0], runs[1].result().stdout


@pytest.mark.gate
def test_top_prints_a_command_that_halves_the_calls(address: str) -> None:
    found, text = top_during(address, [f"shop/{kind}/{n}" for n in range(100) for kind in ("cart", "item")])
    assert found["hot"] is None
    assert found["split"] == {"key": "shop/i", "share": pytest.approx(0.5, abs=0.1), "command": "madkv split shop/i"}
    assert text.endswith("to split it there: madkv split shop/i\n")
    done = madkv(*shlex.split(found["split"]["command"])[1:], "--yes", "--address", address)
    assert "s1 owns the keys from shop/i on" in done.stdout


@pytest.mark.gate
def test_top_says_that_one_key_has_most_of_the_calls(address: str) -> None:
    found, text = top_during(address, ["settings"])
    assert (found["hot"], found["split"]) == ({"key": "settings", "share": 1}, None)
    assert "settings alone has 100% of the calls of s0" in text


@pytest.mark.gate
def test_no_proposal_is_between_two_keys_with_leases_even_if_they_are_idle(address: str) -> None:
    percentiles = [b"a", b"a", b"m", b"z"]
    with BlockingClient(address) as client, client.lock("l", seconds=60):
        assert propose_by_load(AdminClient(address), 0, percentiles) == (b"m", 0.5)
        with client.lock("n", seconds=60):
            assert propose_by_load(AdminClient(address), 0, percentiles) == (b"z", 0.25)


@pytest.mark.slow
def test_a_proposal_belongs_to_its_partition_even_if_that_has_several_ranges(tmp_path: Path) -> None:
    with patient_queries(), StoreProcess(tmp_path, "--partitions", "2") as process:
        admin = AdminClient(process.address)
        first, *others = (start for start, _ in admin.map.ranges()[1])
        longest = max(others, key=len)
        found = propose_by_load(admin, 1, [first, longest])
        assert found is not None
        assert first < found[0] <= longest
        assert admin.map.partition_of(found[0]) == 1


def test_no_candidate_is_inside_a_work_queue():
    """Each of its calls would need a two-phase commit."""
    queue = [b"q/%s/%d" % (part, number) for part in (b"body", b"ready", b"taken") for number in range(20)]
    assert candidates(queue) == []
    assert [key for key, _ in candidates([*queue, *[b"z"] * 40])] == [b"z"]
