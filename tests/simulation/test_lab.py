"""The laboratory without a browser: actions, explanations, seeking, scenarios, session files and the HTTP server."""

import json
from pathlib import Path

import pytest
from twisted.internet.testing import StringTransport

from madkv.raft.core import RaftCore
from madkv.raft.log import RaftLog
from tests.simulation.student import Student, led_by_s1
from tools.lab.__main__ import main
from tools.lab.lab import SEEK_MS_MAX, Lab
from tools.lab.replayer import Replayer, trace_page
from tools.lab.scenarios import FIGURE_8, SCENARIOS
from tools.lab.server import BODY_BYTES_MAX, LabSite
from tools.lab.session import BadSession, Session, encode_session, read_session
from tools.lab.view import view_of


@pytest.mark.gate
def test_an_isolated_leaders_entry_is_replaced():
    student = led_by_s1(5)
    student.links("cut", 1, 2, 3, 4, 5)
    student.do("write", 1)
    student.run_until(lambda: student.core(1).log.stable_index == 2)
    assert "S1 cannot commit entry 2: only 1 of 5 voters (S1)" in student.blockers
    student.run_until(lambda: student.lab.group.leader and student.lab.group.leader.number)
    new = student.lab.group.leader.number + 1
    student.write(new)
    student.write(3 if new == 2 else 2)
    assert student.response(1) == "done"
    assert student.response(2).endswith("is not the leader")
    student.links("mend", 1, 2, 3, 4, 5)
    student.converge(new, 1)
    student.do("read", new)
    student.run_until(lambda: student.response(3) == "2")
    assert student.replica(1)["pairs"] == [("x", "2")]
    assert student.response(0) == "the leadership was lost before the outcome was known"


def test_a_killed_process_completes_the_write_on_its_stalled_disk():
    student = led_by_s1(3)
    student.do("hang disk", 2)
    student.do("write", 1)
    student.run_until(lambda: student.core(2).log.last_index == 2)
    assert student.replica(2)["stable"] == 1
    student.do("crash", 2)
    assert len(student.replica(2)["log"]) == 2
    student.do("restart", 2)
    student.do("free disk", 2)
    student.do("time out", 2)
    assert student.replica(2)["role"] == "pre-candidate"
    student.run_until(lambda: student.replica(2)["committed"] == 2)


def test_a_delayed_message_arrives_later():
    student = Student(Session(2, 3, (), 0))
    flights = student.lab.network.flights
    student.run_until(lambda: flights)
    flight = next(iter(flights.values()))
    before = flight.until
    student.do("delay", flight.number)
    student.run_until(lambda: flight.number not in flights)
    assert student.lab.world.now >= flight.until == before + 0.2
    assert flight.arrow.arrivals


def test_the_quorum_follows_membership_changes():
    student = led_by_s1(3)
    student.do("remove voter", 3)
    with pytest.raises(BadSession, match="S1 must first commit"):
        Student(student.lab.session).do("remove voter", 2)
    student.run_until(lambda: len(student.lab.configuration.voters) == 2)
    student.converge(1, 2)
    assert [replica["isVoter"] for replica in student.view["replicas"]] == [True, True, False]
    student.do("lose power", 2)
    assert "needs 2 of 2 voters, but can count on only S1. Down: S2" in student.blockers
    student.do("restart", 2)
    student.do("add voter", 3)
    student.run_until(lambda: len(student.lab.configuration.voters) == 3)
    student.do("lose power", 2)
    student.write(1)
    assert student.response(0) == "done"


def test_an_unacknowledged_entry_is_not_reported_as_missing():
    student = led_by_s1(3)
    student.links("cut", 1, 2)
    student.do("write", 1)
    student.run_until(lambda: student.core(3).log.stable_index == 2)
    student.links("cut", 1, 3)
    assert [replica["stable"] for replica in student.view["replicas"]] == [2, 1, 2]
    assert "only 1 of 3 voters (S1) acknowledged entry 2 in this term" in student.blockers


@pytest.mark.parametrize("why", ["was down", "crashed before it responded"])
def test_a_request_is_not_pending_at_a_leader_that_has_restarted(why):
    student = led_by_s1(1)
    student.do("hang disk", 1)
    student.do("write", 1)
    if why != "was down":
        student.run_until(lambda: student.response(0) == "pending")
    student.do("lose power", 1)
    student.run_until(lambda: student.response(0) != "in flight")
    student.do("restart", 1)
    student.do("free disk", 1)
    student.converge(1)
    assert student.response(0) == f"no response: S1 {why}"


@pytest.mark.parametrize(("lost", "end"), [("request", "from"), ("response", "to")])
def test_a_request_is_not_pending_after_a_message_was_dropped(lost, end):
    def client_messages():
        return [message["number"] for message in student.view["messages"] if message[end] == 0]

    student = led_by_s1(3)
    student.do("write", 1)
    student.run_until(client_messages)
    student.do("drop", *client_messages())
    student.run_until(lambda: not client_messages())
    assert student.response(0) == f"no response: the {lost} was lost"


def test_a_bug_in_the_replicas_stops_the_run_and_is_named(monkeypatch):
    """Replicas vote for a candidate whose log lacks a committed entry."""
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda *_: True)
    student = led_by_s1(3)
    student.links("cut", 2, 1, 3)
    student.write(1)
    student.do("lose power", 1)
    student.do("mend", 2, 3)
    student.run_until(lambda: student.lab.failure)
    assert "The run stopped on a bug in the replicas. Violated guarantee: Leader Completeness" in student.blockers
    assert "Entry 2 of term 1, PUT x 1, was committed" in student.blockers
    assert "S2 is the leader of term 2" in student.blockers and "Entry(" not in student.blockers
    student.do("read", 2)
    assert "Leader Completeness" in trace_page(student.lab.session)


# --- Seeking --------------------------------------------------------------------------------------------------------


def test_seeking_stops_at_each_milestone_of_an_election_and_gives_up_when_idle():
    lab = Lab(Session(2, 5, (), 0))
    stops = []
    for _ in range(3):
        lab.seek(lab.session, milestones_only=True)
        stops.append(
            max(
                (replica["committed"], replica["role"] == "leader", replica["term"])
                for replica in view_of(lab)["replicas"]
            )
        )
    assert stops == [(0, False, 1), (0, True, 1), (1, True, 1)], "candidate, leader, first commit"
    idle_from = lab.session.ends_ms
    lab.seek(lab.session, milestones_only=True)
    assert lab.session.ends_ms == idle_from + SEEK_MS_MAX


@pytest.mark.gate
def test_seeking_by_event_visits_every_event_of_a_recorded_session():
    session = FIGURE_8.prepare()
    lab, stops = Lab(session.until(0)), {0}
    while lab.session.ends_ms < session.ends_ms:
        lab.seek(session, milestones_only=False)
        stops.add(lab.session.ends_ms)
    assert stops == {entry.at_ms for entry in Lab(session).journal.entries}


def test_seeking_a_milestone_stops_at_a_recorded_step():
    session = FIGURE_8.prepare()
    restart_ms = next(step.at_ms for step in session.steps if step.action == "restart")
    lab = Lab(session.until(restart_ms - 1))
    lab.seek(session, milestones_only=True)
    assert lab.session == session.until(restart_ms)


# --- Scenarios. test_lab_page.py follows their instructions. --------------------------------------------------------


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_is_an_ordinary_session_that_stops_before_its_goal(name):
    session = SCENARIOS[name].prepare()
    assert read_session(encode_session(session)) == session
    view = view_of(Lab(session))
    assert not view["isGoalReached"] and not view["hasFailed"]


@pytest.mark.gate
def test_figure_8_begins_at_step_c_and_also_allows_step_e():
    student = Student(FIGURE_8.prepare())
    terms = [[term for _, term, _ in replica["log"]] for replica in student.view["replicas"]]
    assert terms == [[1, 1, 3], [1, 1], [1, 1], [1, 1], [1, 2]]
    assert "does not commit entry 2, although 3 of 5 voters" in student.blockers
    student.converge(1)
    student.do("lose power", 1)
    student.do("restart", 5)
    student.run_until(lambda: student.core(5).commit_index >= 3)
    assert student.core(5).log.term_of(2) == 1
    assert not student.view["isGoalReached"]


def test_a_scenario_that_modified_replicas_cannot_reach_is_reported(monkeypatch):
    monkeypatch.setattr(RaftCore, "campaign", lambda _: None)
    response = post("/scenario", "name=lost-entry")
    assert response.startswith("HTTP/1.1 400 ") and "do not behave as the script expects" in response


# --- Session files --------------------------------------------------------------------------------------------------


def test_a_session_saved_by_version_0_1_0_replays_identically():
    """The file uses every action of that release, and also holds the final state that the release computed."""
    text = Path(__file__).with_name("lab_session_846bc90.json").read_bytes()
    saved, view = json.loads(text), json.loads(json.dumps(view_of(Lab(read_session(text)))))
    for part in ("replicas", "messages"):
        expected = saved[f"final {part}"]
        assert [{name: each[name] for name in expected[0]} for each in view[part]] == expected


@pytest.mark.gate
def test_incremental_replay_equals_replay_from_the_start():
    student = led_by_s1(5)
    student.do("write", 1)
    student.do("lose power", 1)
    student.run_until(lambda: student.lab.group.leader)
    session, replayer = student.lab.session, Replayer()
    assert view_of(replayer.replay(session)) == student.view
    assert trace_page(session) == trace_page(session)
    assert view_of(replayer.replay(session.until(100)))["now"] == 100, "rewound"
    assert view_of(replayer.replay(session)) == student.view


VALID = {"version": 1, "seed": 1, "replicas": 3, "steps": [], "ends": 1000}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("<html>", "it is not JSON"),
        ("[" * 100_000, "it is not JSON"),
        ("[]", "it has no steps"),
        (VALID | {"version": 2}, "unsupported session version"),
        (VALID | {"replicas": 100}, "`replicas` must be an integer from 1 to 7"),
        (VALID | {"seed": True}, "`seed` must be an integer"),
        (VALID | {"ends": 10**9}, "`ends` must be"),
        (VALID | {"steps": {}}, "`steps` must be a list"),
        (VALID | {"steps": [{}] * 2001}, "at most 2000"),
        (VALID | {"steps": ["crash"]}, "step 1: `do` must be one of: crash"),
        (VALID | {"steps": [{"do": "run", "at": 1}]}, "step 1: `do` must be one of"),
        (
            VALID | {"steps": [{"do": "crash", "at": 1, "replica": 4}]},
            "step 1: `replica` must be an integer from 1 to 3",
        ),
        (VALID | {"steps": [{"do": "cut", "at": 1, "replica": 2, "other": 2}]}, "must differ"),
        (VALID | {"steps": [{"do": "crash", "at": at, "replica": at} for at in (2, 1)]}, "step 2: `at` must be"),
        (VALID | {"steps": [{"do": "restart", "at": 1, "replica": 1}]}, "step 1, restart: S1 is already running"),
        (VALID | {"steps": [{"do": "crash", "at": at, "replica": 1} for at in (1, 2)]}, "crash: S1 is down"),
        (VALID | {"steps": [{"do": "mend", "at": 1, "replica": 1, "other": 2}]}, "the link is already up"),
        (VALID | {"steps": [{"do": "drop", "at": 1, "message": 99}]}, "message 99 is not in flight"),
        (VALID | {"compaction": 1}, "`compaction` must be true or false"),
        (VALID | {"scenario": []}, "`scenario` must be a string"),
        (VALID | {"steps": [{"do": "remove voter", "at": 1, "replica": 1}]}, "needs a leader"),
        (VALID | {"steps": [{"do": "add voter", "at": 1000, "replica": 1}]}, "S1 is already a voter"),
        (VALID | {"replicas": 1, "steps": [{"do": "remove voter", "at": 1000, "replica": 1}]}, "the last voter"),
    ],
)
def test_an_invalid_session_is_rejected_with_the_reason(text, why):
    with pytest.raises(BadSession, match=why):
        Lab(read_session((text if isinstance(text, str) else json.dumps(text)).encode()))


def test_the_command_rejects_an_invalid_file_or_port(tmp_path, capsys):
    broken = tmp_path / "picture.png"
    broken.write_bytes(b"\x89PNG")
    for words, why in (([str(broken)], "picture.png: not a laboratory session"), (["port=65536"], "0 to 65535")):
        with pytest.raises(SystemExit):
            main(words)
        assert why in capsys.readouterr().err


# --- HTTP -----------------------------------------------------------------------------------------------------------


def response_to(*lines, body=b""):
    """Return the server's response to a request, over an in-memory transport."""
    protocol = LabSite(b"null").buildProtocol(None)
    transport = StringTransport()
    protocol.makeConnection(transport)
    protocol.dataReceived("\r\n".join([*lines, f"Content-Length: {len(body)}", "", ""]).encode() + body)
    protocol.connectionLost(None)
    return transport.value().decode()


FORM = "Content-Type: application/x-www-form-urlencoded"
HOST = "Host: 127.0.0.1:8000"


def post(path, form):
    return response_to(f"POST {path} HTTP/1.1", HOST, FORM, body=form.encode())


def test_cross_origin_requests_are_rejected():
    body = f"session={json.dumps(VALID)}".encode()
    request = ("POST /view HTTP/1.1", FORM)
    assert '"now": 1000' in response_to(*request, HOST, "Origin: http://127.0.0.1:8000", body=body)
    for headers in (
        ("Host: evil.example",),
        ("Host: 127.0.0.1.evil.example",),
        (HOST, "Host: evil.example"),
        (HOST, "Origin: http://evil.example"),
        (HOST, "Origin: null"),
        (HOST, "Origin: http://127.0.0.1:9000"),
        (),
    ):
        response = response_to(*request, *headers, body=body)
        assert response.startswith("HTTP/1.1 403 ") and "now" not in response, headers


def test_oversized_and_malformed_requests_are_rejected():
    assert post("/view", "x" * (BODY_BYTES_MAX + 1)).startswith("HTTP/1.1 413 ")
    response = post("/view", "session=%3Cb%3E")
    assert response.startswith("HTTP/1.1 400 ") and "text/plain" in response and response.endswith("it is not JSON")
    page = response_to("GET / HTTP/1.1", HOST)
    assert page.startswith("HTTP/1.1 200 ") and "script-src 'self'" in page


def test_seeking_over_http_validates_the_start_time():
    session = f"session={json.dumps(VALID)}"
    assert post("/next-milestone", f"{session}&after=0").startswith("HTTP/1.1 200 ")
    for after in ("", "-1", "1.5", "300001", "9" * 5000):
        assert post("/next-event", f"{session}&after={after}").endswith("`after` must be an integer from 0 to 300000")
    assert post("/scenario", "name=unknown").startswith("HTTP/1.1 404 ")
