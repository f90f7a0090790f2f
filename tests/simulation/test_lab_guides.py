"""The scenarios' guides, for a student who does not follow them. test_lab_page.py follows them in a browser."""

import pytest

from tools.lab.scenarios import LOST_ENTRY, SCENARIOS, SPLIT_VOTE, STALE_LEADER, clicks_of
from tools.lab.script import Script

pytestmark = pytest.mark.slow


def follow(script, instructions):
    for instruction in instructions:
        for name in clicks_of(instruction):
            script.click(name)


def run(script, duration_ms):
    session = script.lab.session
    script.lab.advance(session.until(session.ends_ms + duration_ms))


def isolate_s2(script):
    script.click("S2")
    script.click("Isolate")


@pytest.mark.parametrize("deviate", [lambda script: run(script, 3000), isolate_s2], ids=["run", "act"])
@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS)
def test_after_a_deviation_at_any_step_the_goal_is_reached_or_the_way_back_leads_to_it(scenario, deviate):
    for completed in range(len(scenario.instructions)):
        script = Script(scenario.prepare())
        follow(script, scenario.instructions[:completed])
        assert scenario.way_back(script.lab) is None
        deviate(script)
        if not scenario.is_goal_reached(script.lab):
            step, session = scenario.way_back(script.lab)
            assert step > completed
            script = Script(session)
            follow(script, scenario.instructions[step - 1 :])
        assert scenario.is_goal_reached(script.lab) and scenario.way_back(script.lab) is None


def test_randomized_timeouts_get_no_credit_for_a_tie_that_the_student_broke():
    script = Script(SPLIT_VOTE.prepare())
    follow(script, [SPLIT_VOTE.instructions[0], "[S3] [Time out] [S4] [Time out] [S2] [Time out] [S5] [Time out]"])
    script.run_until(lambda: script.lab.group.leader)
    assert not SPLIT_VOTE.is_goal_reached(script.lab) and SPLIT_VOTE.way_back(script.lab)


def test_check_quorum_gets_no_credit_for_a_leader_that_heard_of_a_newer_term():
    script = Script(STALE_LEADER.prepare())
    follow(script, ["[S1] [Client reads] [Reconnect] [S2] [Client reads]"])
    run(script, 3000)
    assert [request.response for request in script.lab.requests[-2:]] == ["refused: S1 is not the leader", "2"]
    assert not STALE_LEADER.is_goal_reached(script.lab) and STALE_LEADER.way_back(script.lab)


def test_no_lesson_is_shown_for_a_run_whose_past_the_student_has_changed():
    """S1 loses its entry 2 in a power failure, and not to the entry of a new leader."""
    prepared = LOST_ENTRY.prepare()
    script = Script(prepared.until(next(step.at_ms for step in prepared.steps if step.action == "write")))
    script.do("hang disk", 1)
    script.run_until(lambda: script.core(1).log.last_index == 2)
    script.do("lose power", 1)
    assert not LOST_ENTRY.is_goal_reached(script.lab)
    assert LOST_ENTRY.way_back(script.lab) == (1, prepared)
