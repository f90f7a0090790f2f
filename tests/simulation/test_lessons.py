"""Known mistakes can be looked up, planted and shown."""

import os
import subprocess
import sys

import pytest

from tests.needs import need
from tools.mutations.catalogue import REQUIRED
from tools.mutations.lessons import LESSONS, SANDBOX_SCRIPTS
from tools.mutations.mutation import ROOT
from tools.mutations.replay import SCENES, attempt, choose, main, name_of


def replay(*arguments):
    command = [sys.executable, "-m", "tools.mutations.replay", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_each_required_mistake_of_a_group_has_a_lesson():
    required = {name for names in REQUIRED.values() for name in names}
    assert set(LESSONS) == {name for name in required if name.startswith(("raft: ", "simulation: ", "storage: "))}


def test_a_mistake_is_found_by_its_name_or_a_part_of_it():
    assert choose("raft: vote not persisted") == choose("vote not persisted") == "raft: vote not persisted"
    assert choose("no-op at election") == "raft: no no-op at election"
    with pytest.raises(LookupError, match="13 names"):
        choose("vote")
    with pytest.raises(LookupError, match="0 names"):
        choose("nothing like it")


RULES = {
    "voter-loses-power": "refuses r2 its vote in term 2: it has voted for r0 in that term",
    "deposed-leader-is-written-to": "does not tell r2 what is committed: r2 has not confirmed",
    "slow-follower-loses-power": "does not acknowledge entry 3 yet: not on its disk",
    "best-log-is-in-an-older-term": "would not vote for r0 in term 4: its own log is newer",
    "figure-8": "does not commit entry 2, although 2 of 3 voters (r0, r2) have it on disk: it is of term 1, and",
    "leader-reaches-nobody": "no longer leads: it has not heard from a majority",
    "voter-loses-its-disk": "asks for the vote of the disk that it had before",
    "new-leader-is-read": "does not answer a read yet: it has committed no entry of its own term, 2",
    "deposed-leader-is-read": "does not answer a read: since the read came, no majority has confirmed",
    "copy-comes-below-the-floor": "does not execute entry 6: its client has said with a later call",
    "answer-is-lost": "does not execute entry 5: it repeats entry 3, and gets its answer",
}
"""The rule that right code follows in a scene."""


@pytest.mark.parametrize("script", SCENES.values(), ids=SCENES)
def test_right_code_keeps_its_promises_in_each_scene(script):
    if script in SANDBOX_SCRIPTS:  # on a disk that a preloaded library records
        need("compiler")
    told = ""
    for seed in range(1, 2 if script in SANDBOX_SCRIPTS else 3):
        trace, failure = attempt(script, seed)
        assert failure is None
        assert not [event.text for event in trace.events if event.breaks_rule]
        told += "\n".join(event.text for event in trace.events)
    assert RULES.get(name_of(script), "") in told


def test_a_planted_mistake_is_told_up_to_the_broken_promise():
    done = replay("mistake=follower acks before its fsync")
    assert done.returncode == 0, done.stderr
    assert "on my disk up to entry 3, ALTHOUGH entry 3 is not on its disk" in done.stdout
    *_, last = done.stdout.splitlines()
    assert last == "Broken promise: Leader Completeness: each new leader has every committed entry (5.4)"


def test_a_power_cut_is_told_up_to_what_it_has_destroyed():
    need("compiler")
    done = replay("mistake=LMDB with metasync off")
    assert done.returncode == 0, done.stderr
    assert "Entry 7 was acknowledged. The log on the disk ends with entry 2." in done.stdout
    assert "Broken promise: What a replica has acknowledged survives a power cut" in done.stdout.splitlines()[-1]


@pytest.mark.full
@pytest.mark.parametrize("name", LESSONS)
def test_a_scene_shows_its_mistake(name):
    done = replay(f"mistake={name}")
    assert done.returncode == 0, done.stdout
    assert done.stdout.splitlines()[-1].startswith("Broken promise: ")


def test_a_scene_is_told_on_right_code():
    done = replay("scene=figure-8")
    assert done.returncode == 0, done.stderr
    assert "is the leader of term 3" in done.stdout
    assert done.stdout.endswith("no violation\n")


@pytest.mark.parametrize(
    ("words", "why"),
    [((), "name a seed, a mistake or a scene"), (("scene=nowhere",), "'nowhere' is not a scene; there are: ")],
)
def test_what_to_replay_must_be_named(words, why, capsys):
    with pytest.raises(SystemExit):
        main(words)
    assert why in capsys.readouterr().err


@pytest.mark.parametrize(
    "options", [("scene=figure-8",), pytest.param(("mistake=vote reply before persist",), marks=pytest.mark.full)]
)
def test_a_page_is_the_same_in_two_processes(tmp_path, options):
    """Hashes of strings differ between the processes, and with them the order of sets."""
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
