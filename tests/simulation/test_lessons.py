"""Known mutations can be looked up, applied and traced."""

import os
import subprocess
import sys

import pytest

from tests.needs import need, need_linux
from tools.mutations.catalogue import entries
from tools.mutations.lessons import LESSONS, SANDBOX_SCRIPTS
from tools.mutations.mutation import ROOT
from tools.mutations.replay import SCENES, attempt, choose, main
from tools.scenes.simulated import name_of

pytestmark = pytest.mark.slow


def replay(*arguments):
    command = [sys.executable, "-m", "tools.mutations.replay", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_each_raft_simulation_and_storage_mutation_has_a_lesson():
    assert set(LESSONS) == {name for name in entries() if name.startswith(("raft: ", "simulation: ", "storage: "))}


def test_a_mutation_is_found_by_name_or_substring():
    assert choose("raft: vote not persisted") == choose("vote not persisted") == "raft: vote not persisted"
    assert choose("no-op at election") == "raft: no no-op at election"
    with pytest.raises(LookupError, match="matches 13 mutations"):
        choose("vote")
    with pytest.raises(LookupError, match="matches 0 mutations"):
        choose("nothing like it")


RULES = {
    "voter-loses-power": "refuses to vote for r2 in term 2: it has voted for r0 in that term",
    "deposed-leader-is-written-to": "does not tell r2 that it has committed",
    "slow-follower-loses-power": "does not acknowledge entry 3 yet: not on its disk",
    "best-log-is-in-an-older-term": "would not vote for r0 in term 4: its own log is more up-to-date",
    "figure-8": "does not commit entry 2, although 2 of 3 voters (r0, r2) have it on disk: it is from term 1, and",
    "leader-reaches-nobody": "steps down: it has not heard from a majority",
    "voter-loses-its-disk": "it is addressed to its former disk",
    "new-leader-is-read": "does not serve a read yet: it has committed no entry in its current term, 2",
    "deposed-leader-is-read": "does not serve a read: no majority has confirmed its leadership since",
    "copy-comes-below-the-floor": "does not execute entry 6: a later request acknowledged its response",
    "answer-is-lost": "does not execute entry 5: it duplicates entry 3 and reuses its result",
}
"""The rule that each scene's trace must cite on correct code."""


@pytest.mark.parametrize("script", SCENES.values(), ids=SCENES)
def test_correct_code_passes_each_scene(script):
    if script in SANDBOX_SCRIPTS:  # needs the preloaded library that records disk writes
        need_linux("LD_PRELOAD")
        need("compiler")
    text = ""
    for seed in range(1, 2 if script in SANDBOX_SCRIPTS else 3):
        trace, failure = attempt(script, seed)
        assert failure is None
        assert not [event.text for event in trace.events if event.breaks_rule]
        text += "\n".join(event.text for event in trace.events)
    assert RULES.get(name_of(script), "") in text


def test_a_mutation_is_traced_up_to_the_violation():
    done = replay("7", "mistake=follower acks before its fsync")
    assert done.returncode == 0, done.stderr
    assert "on my disk up to entry 3, ALTHOUGH entry 3 is not on its disk" in done.stdout
    *_, last = done.stdout.splitlines()
    assert last == "Violated guarantee: Leader Completeness: each new leader has every committed entry (5.4)"


def test_a_committed_write_is_lost_without_the_election_restriction():
    done = replay("mistake=no election restriction")
    assert "PUT k new, was committed.\nClient c1 received its response.\nNo replica has it now." in done.stdout


def test_a_power_loss_trace_names_the_lost_entry():
    need_linux("LD_PRELOAD")
    need("compiler")
    done = replay("mistake=LMDB with metasync off")
    assert done.returncode == 0, done.stderr
    assert "Entry 7 was acknowledged. The log on the disk ends with entry 2." in done.stdout
    assert "Violated guarantee: Acknowledged writes survive a power loss" in done.stdout.splitlines()[-1]


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    """The directory for one copy of the project, to which each mutation is applied in turn."""
    return tmp_path_factory.mktemp("mutated")


@pytest.mark.parametrize("name", LESSONS)
def test_a_scene_exposes_its_mutation(name, copy, capsys):
    status, trace = main([f"mistake={name}"], copy), capsys.readouterr().out
    assert status == 0, trace
    assert trace.splitlines()[-1].startswith("Violated guarantee: ")


def test_a_scene_is_traced_on_correct_code():
    done = replay("scene=figure-8")
    assert done.returncode == 0, done.stderr
    assert "is the leader of term 3" in done.stdout
    assert done.stdout.endswith("no violation\n")


@pytest.mark.parametrize(
    ("words", "why"),
    [((), "name a seed, a mistake or a scene"), (("scene=nowhere",), "'nowhere' is not a scene; there are: ")],
)
def test_replay_rejects_a_missing_or_unknown_target(words, why, capsys):
    with pytest.raises(SystemExit):
        main(words)
    assert why in capsys.readouterr().err


@pytest.mark.parametrize("options", [("scene=figure-8",), ("mistake=vote reply before persist",)])
def test_a_page_is_the_same_in_two_processes(tmp_path, options):
    """String hashes, and therefore set order, differ between the two processes."""
    pages = []
    for hash_seed in "12":
        env = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": hash_seed}
        command = [sys.executable, "-m", "tools.mutations.replay", *options, "page=yes"]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        (page,) = tmp_path.glob("replay-*.html")
        pages.append(page.read_bytes())
        page.unlink()
    assert pages[0] == pages[1]
