"""The laboratory's panel "Why nothing happens" agrees with what the replicas then do, and with the logs shown."""

import random
import re
from contextlib import suppress

import pytest

from madkv.raft.messages import VoteReply
from tests.simulation.student import Student, led_by_s1
from tools.lab.explain import NO_LEADER, NO_QUORUM, NO_QUORUM_YET
from tools.lab.scenarios import SPLIT_VOTE
from tools.lab.session import BadSession, Session

SETTLING_MS = 25_000
"""A leader with a stalled disk takes 20 s to step down."""


def test_a_lost_quorum_is_named_with_the_links_that_are_cut():
    student = led_by_s1(5)
    for replica in (3, 4, 5):
        student.links("cut", replica, *range(1, replica))
    assert student.view["reasons"] == [
        f"{NO_QUORUM}. The leader, S1, needs 3 of 5 voters, but can count on only S1 and S2. "
        "Cut off from it: S3, S4 and S5",
        "Cut links: all those of S3, S4 and S5",
    ]
    student.wait(5000)
    assert student.blockers.startswith(f"{NO_QUORUM}. S1 comes closest to being elected. It needs 3 of 5 voters")
    student.do("mend", 2, 3)
    assert student.blockers.startswith(f"{NO_LEADER}. There is no leader. S2 can win it")
    assert "Cut links: S1–S3 and all those of S4 and S5" in student.blockers


def test_a_follower_is_not_said_to_be_unaware_of_a_commit_that_its_log_shows():
    student = led_by_s1(3)
    student.do("hang disk", 2)
    student.write(1)
    assert "S1 does not tell S2 that it has committed entry 2" in student.blockers
    student.write(1)
    assert student.replica(2)["committed"] == 2
    assert "S1 does not tell S2 that it has committed entry 3" in student.blockers
    assert "S2 can store neither entries nor votes. The other voters are still a quorum" in student.blockers


def test_stalled_disks_of_a_majority_block_writes_but_not_heartbeats():
    student = led_by_s1(3)
    student.do("hang disk", 2)
    student.do("hang disk", 3)
    for _ in range(2):
        student.do("write", 1)
        student.wait(3000)
    assert student.view["reasons"][0].endswith("can count on only S1. With a stalled disk: S2 and S3")
    assert "S1 does not step down: a majority answers its heartbeats" in student.blockers
    assert student.replica(1)["last"] == 2
    assert "S1 does not append 1 write yet: it collects writes for one entry until entry 2 is" in student.blockers
    assert "own copy" not in student.blockers


def test_a_replica_with_a_stalled_disk_is_not_said_to_vote():
    student = Student(Session(2, 3, (), 0))
    student.do("hang disk", 3)
    assert student.replica(1)["chances"] == (
        "Would vote for S1 in term 1: S2. Not S3: it cannot store a vote on its stalled disk."
    )
    student.links("cut", 1, 2, 3)
    assert student.replica(1)["chances"] == "Would vote for S1 in term 1: no one. Not S2 or S3: each is unreachable."


def test_no_replica_is_said_to_vote_for_two_candidates_of_one_term():
    student = Student(SPLIT_VOTE.prepare())
    assert student.replica(2)["chances"].startswith(
        "Would vote for S2 in term 1: no one for certain. Undecided until the first request arrives: S3 and S4. "
    )
    while not all(each["votedFor"] for each in student.view["replicas"][1:]):
        student.wait(5)
        said = [student.replica(number)["chances"] for number in (2, 5)]
        first, second = (set(re.findall(r"S\d", re.search(r"in term 1: (.*?)\.", each)[1])) for each in said)
        assert first.isdisjoint(second)
    assert (first, second) == ({"S3"}, {"S4"})


def test_a_split_vote_is_named_with_its_rule_and_its_remedy():
    student = Student(SPLIT_VOTE.prepare())
    assert "is split" not in student.blockers and "timeout" not in student.blockers
    student.run_until(lambda: [3, True] in student.replica(2)["votes"] and [4, True] in student.replica(5)["votes"])
    assert student.view["reasons"][:2] == [
        f"{NO_LEADER}. There is no leader. S2, S3, S4 or S5 can win it, and it starts when an election timeout expires",
        "The vote of term 1 is split: a replica votes only once in a term, so no candidate can get a majority",
    ]
    assert "(S2, S3). Not S1: it is down. Not S4: it has voted for S5 in that term" in student.blockers
    student.run_until(lambda: student.lab.group.leader)
    assert "is split" not in student.blockers


def test_a_candidate_can_win_if_its_disk_stalls_after_it_has_stored_its_vote():
    student = Student(Session(2, 3, (), 0))
    student.do("time out", 1)
    student.run_until(lambda: student.replica(1)["role"] == "candidate" and [1, True] in student.replica(1)["votes"])
    student.do("hang disk", 1)
    assert student.view["reasons"][0] == f"{NO_LEADER}. There is no leader. S1, S2 or S3 can win it"
    student.run_until(lambda: student.lab.group.leader)
    assert student.replica(1)["role"] == "leader"


def test_a_vote_in_flight_counts_although_its_voter_has_died():
    student = Student(Session(2, 3, (), 0))
    student.do("lose power", 3)
    student.do("time out", 1)
    student.run_until(lambda: student.in_flight(2, 1, VoteReply))
    student.do("lose power", 2)
    assert student.replica(1)["chances"] == "Would vote for S1 in term 1: S2. Not S3: it is down."
    student.run_until(lambda: student.replica(1)["role"] == "leader")


def test_an_election_in_progress_is_not_said_to_await_a_timeout():
    student = Student(Session(2, 3, (), 0))
    assert "when an election timeout expires" in student.blockers
    student.do("time out", 1)
    assert "when an election timeout expires" not in student.blockers


def test_a_stalled_disk_prevents_votes_but_neither_pre_votes_nor_a_candidacy():
    student = led_by_s1(5)
    student.do("hang disk", 2)
    for replica in (1, 4, 5):
        student.do("lose power", replica)
    student.run_until(lambda: "(S2, S3)" in student.blockers)
    assert "Not S2" not in student.blockers
    student.do("hang disk", 3)
    assert "none can win an election" in student.blockers


def test_a_cut_off_minority_is_named():
    student = led_by_s1(3)
    student.links("cut", 3, 1, 2)
    assert student.view["reasons"] == ["S1 cannot reach S3. The other voters are still a quorum"]


# --- Membership changes -----------------------------------------------------------------------------------------------


def lapse_of(student):
    """Run until a change has lapsed, and return the line that both the panel and the events show."""
    student.run_until(lambda: student.lab.changes[-1].is_over)
    (line,) = [text for _, text, is_milestone in student.view["events"] if is_milestone and "lapsed" in text]
    assert line in student.view["reasons"]
    return line


def test_a_removal_lapses_without_a_quorum_of_the_new_voters():
    student = led_by_s1(3)
    student.do("lose power", 2)
    student.do("remove voter", 3)
    assert "S1 does not append the removal of S3 yet: it waits for replies" in student.blockers
    assert lapse_of(student) == (
        "The removal of S3 has lapsed: S1 waited in vain for replies from a majority of the new voters (none from S2)"
    )
    student.do("remove voter", 2)
    student.run_until(lambda: student.lab.changes[-1].is_over)
    assert len(student.lab.configuration.voters) == 2 and "lapsed" not in student.blockers


def test_an_addition_lapses_if_the_new_voter_is_silent():
    student = led_by_s1(3)
    student.do("remove voter", 3)
    student.run_until(lambda: student.lab.changes[-1].is_over)
    student.do("lose power", 3)
    student.do("add voter", 3)
    assert lapse_of(student).endswith("S1 waited in vain for a reply from S3, which a new voter must give")


def test_a_change_lapses_with_its_leader():
    student = led_by_s1(3)
    student.do("remove voter", 3)
    student.do("lose power", 1)
    assert lapse_of(student).endswith("S1 ceased to be the leader before it had appended the change")


def test_a_change_lapses_if_the_next_leader_lacks_its_entry():
    student = led_by_s1(3)
    student.do("remove voter", 3)
    student.run_until(lambda: len(student.lab.configuration.voters) == 2)
    student.links("cut", 1, 2, 3)
    assert lapse_of(student).endswith("its entry, 2, was not committed, and the next leader did not have it")


def test_a_replica_that_has_missed_its_removal_is_said_to_count_the_old_voters():
    student = led_by_s1(3)
    student.links("cut", 3, 1, 2)
    student.do("remove voter", 3)
    student.run_until(lambda: "only 1 of 3 voters (S3)" in student.blockers)
    assert "S3 lacks the entry that removes it, so it still counts the old voters" in student.blockers


def test_a_removal_that_no_running_replica_has_is_not_missed():
    student = led_by_s1(3)
    student.do("remove voter", 3)
    student.run_until(lambda: len(student.lab.configuration.voters) == 2)
    student.do("lose power", 1)
    assert "lacks the entry" not in student.blockers


def test_a_change_may_restore_a_quorum():
    student = led_by_s1(4)
    student.do("remove voter", 4)
    student.do("lose power", 4)
    student.do("hang disk", 3)
    assert student.blockers.startswith(f"{NO_QUORUM_YET}. The leader, S1, needs 3 of 4 voters")
    assert writes_commit(student, 1)


def test_an_addition_that_cannot_begin_does_not_hide_a_lost_quorum():
    student = led_by_s1(3)
    student.do("remove voter", 3)
    student.run_until(lambda: student.lab.changes[-1].is_over)
    student.do("hang disk", 2)
    student.do("add voter", 3)
    assert not writes_commit(student, 2)
    assert student.blockers.startswith(NO_QUORUM)


def test_a_replica_that_is_no_voter_does_not_count_its_own_pre_vote():
    student = led_by_s1(3)
    student.do("remove voter", 1)
    student.run_until(lambda: len(student.lab.configuration.voters) == 2)
    student.links("cut", 2, 1, 3)
    student.run_until(lambda: student.replica(1)["role"] == "pre-candidate")
    student.wait(200)
    assert "S1 does not start an election: it has the PreVotes of only 1 of 2 voters (S3)" in student.blockers


# --- Random faults ----------------------------------------------------------------------------------------------------

ACTIONS = {
    "cut": 8, "mend": 3, "lose power": 1, "crash": 1, "restart": 3, "hang disk": 2, "free disk": 2, "time out": 1,
    "write": 5, "read": 1, "remove voter": 2, "add voter": 3,
}  # fmt: skip
"""The actions, with their weights."""


def act_at_random(student, rng):
    (action,) = rng.choices(list(ACTIONS), ACTIONS.values())
    replicas = rng.sample(range(1, student.lab.session.replicas + 1), 2 if action in ("cut", "mend") else 1)
    with suppress(BadSession):  # The page would not offer this step now, and it has had no effect.
        student.do(action, *replicas)


def writes_commit(student, seconds):
    """Return whether a write is acknowledged, if each leader gets one in every second."""
    known = len(student.lab.requests)
    for _ in range(seconds):
        for number, replica in enumerate(student.view["replicas"], 1):
            if replica["role"] == "leader":
                student.do("write", number)
        student.wait(1000)
        if any(request.response == "done" for request in student.lab.requests[known:]):
            return True
    return False


def assert_agrees_with_the_replicas(view):
    """Check each claim about a replica against what the page shows of it."""
    assert not view["hasFailed"]
    text, replicas = "\n".join(view["reasons"]), {each["name"]: each for each in view["replicas"]}
    for name, first in re.findall(r"does not tell (S\d) that it has committed entr\w+ (\d+)", text):
        assert replicas[name]["committed"] < int(first), text
    for name, first in re.findall(r"(S\d) does not (?:acknowledge|count its own copy of) entr\w+ (\d+)", text):
        assert replicas[name]["stable"] < int(first) <= replicas[name]["last"], text
    for name, first in re.findall(r"(S\d) cannot commit entr\w+ (\d+)", text):
        assert replicas[name]["committed"] < int(first) <= replicas[name]["last"], text
    for first in re.findall(r"does not write or send entr\w+ (\d+)", text):
        assert any(
            each["role"] == "leader" and each["stable"] < int(first) <= each["last"] for each in replicas.values()
        )
    for granted, refused in re.findall(r"PreVotes of only .*?\((.*?)\)(.*)", text):
        assert set(granted.split(", ")).isdisjoint(re.findall(r"S\d", " ".join(re.findall(r"Not .*?:", refused)))), text
    for some, voters in re.findall(r"only (\d) of (\d) voter", text):
        assert 2 * int(some) <= int(voters), text
    if all(each["role"] != "leader" for each in replicas.values()):
        assert text.startswith((NO_QUORUM, NO_LEADER))


def check_random_faults(seed):
    """Return whether the faults of this seed stop all writes."""
    rng = random.Random(seed)
    student = Student(Session(seed, rng.choice([2, 3, 3, 4, 5, 5, 7]), (), 0, compaction=rng.random() < 0.3))
    student.wait(rng.choice([0, 1500, 1500]))
    for _ in range(rng.randint(1, 4 * student.lab.session.replicas)):
        student.wait(rng.choice([0, 0, 30, 200, 1500]))
        act_at_random(student, rng)
        assert_agrees_with_the_replicas(student.view)

    said = student.blockers
    if writes_commit(student, 1):
        assert not said.startswith(NO_QUORUM)
    else:
        causes = NO_QUORUM, NO_QUORUM_YET, NO_LEADER, "is a stale leader", "accepts no write", "is removing itself"
        assert any(cause in said or cause in student.blockers for cause in causes), said

    student.wait(SETTLING_MS)
    assert_agrees_with_the_replicas(student.view)
    said = student.blockers
    is_stopped = not writes_commit(student, 10)
    assert said.startswith(NO_QUORUM) == is_stopped, said
    return is_stopped


@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 200), marks=pytest.mark.slow)], ids=str)
def test_whenever_no_write_can_commit_the_panel_gives_the_cause(seeds):
    assert {check_random_faults(seed) for seed in seeds} == {False, True}
