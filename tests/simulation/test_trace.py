"""Recording does not affect a run, and the trace describes the run accurately."""

import json
import re

import attrs
import pytest

from madkv.raft.core import Role
from madkv.raft.messages import PreVote, Vote
from madkv.wire.transactions import (
    KEPT,
    Change,
    ReadSet,
    encode_addition,
    encode_expiring,
    encode_number,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.two_phase import PreparedTransaction, TransactionId, encode_commit, encode_prepare
from madkv.wire.writes import ADD, CLIENT_KINDS, COMMIT, DELETE_RANGE, PREPARE, PUT_FOR, TRANSACT
from tests.raft.group import Group
from tests.simulation.lab_page import LAPTOP, Page, css
from tests.simulation.student import led_by_s1
from tools.fixtures.writes import entry
from tools.linearizability.checker import check
from tools.linearizability.explain import shortest
from tools.linearizability.history import Operation
from tools.mutations.tour import stops, write_tour
from tools.sim.group_simulation import GroupSimulation
from tools.sim.trace.calls import page_of_violation
from tools.sim.trace.describe import objection, operation_text, shown
from tools.sim.trace.events import Kind, Lane, Trace
from tools.sim.trace.page import page_of
from tools.sim.trace.recorder import Recorder
from tools.sim.trace.text import lines_of

SEED = 5


@pytest.fixture(scope="module")
def run():
    """A finished simulation and its trace."""
    simulation = GroupSimulation(SEED)
    recorder = Recorder(simulation)
    simulation.run(SEED)
    return simulation, recorder.end()


@pytest.mark.slow
def test_recording_changes_nothing(run):
    simulation, _ = run
    unrecorded = GroupSimulation(SEED)
    unrecorded.run(SEED)
    assert simulation.history == unrecorded.history
    assert simulation.world.counts == unrecorded.world.counts


def test_each_election_is_reported_with_its_votes(run):
    simulation, trace = run
    won = [event for event in trace.events if "is the leader of term" in event.text]
    assert len(won) == simulation.world.counts[Role.LEADER.value] > 2
    granted = {
        (event.lane.name, *re.match(r"votes for (\w+) in term (\d+)", event.text).groups())
        for event in trace.events
        if event.text.startswith("votes for")
    }
    refused = {event.kind for event in trace.events if event.text.startswith(("refuses", "would not vote"))}
    assert refused == {Kind.WAIT}
    for event in won:
        term, voters = re.search(r"term (\d+), with the votes of ([^;]+);", event.text).groups()
        others = set(voters.split(", ")) - {event.lane.name}
        assert 2 * (len(others) + 1) > len(simulation.group.machines)
        assert {(voter, event.lane.name, term) for voter in others} <= granted


def test_final_states_match_the_replicas(run):
    simulation, trace = run
    for machine in simulation.group.machines:
        states = [state for state in trace.states if state.lane.name == str(machine)]
        core = machine.replica.core
        assert (states[-1].term, states[-1].commit_index, states[-1].last_index) == (
            core.term,
            core.commit_index,
            core.log.last_index,
        )
        pairs = {key: value for state in states for key, value in state.pairs}
        assert {key: value for key, value in pairs.items() if value is not None} == {
            shown(key): shown(value) for key, value in machine.replica.state_machine.pairs.pairs()
        }
        log = trace.log_of(states[-1].lane, trace.now_ns())
        assert {index: entry.term for index, entry in log.items()} == {
            index: core.log.term_of(index) for index in range(core.log.first_index, core.log.last_index + 1)
        }


def test_an_append_is_ordered_before_its_messages(run):
    _, trace = run
    sent, appended = set(), 0
    for event in trace.events:
        if found := re.match(r"AppendEntries: entr(?:y|ies) (\d+)", event.text):
            sent.add((event.lane, int(found[1])))
        elif event.text.startswith("appends entry"):
            appended += 1
            assert (event.lane, event.entries.start) not in sent or event.text.endswith("no-op")
    assert appended


def test_text_summarises_routine_events_unless_messages_are_requested(run):
    simulation, trace = run
    short, full = (list(lines_of(trace, with_messages=each)) for each in (False, True))
    assert len(short) * 5 < len(full)
    faults = [event.text for event in trace.events if event.kind is Kind.FAULT]
    assert faults and all(any(text in line for line in short) for text in faults)
    assert sum(line.count("(lost)") for line in full) >= simulation.world.counts["messages lost"] > 0


def test_objection_names_the_rule_that_forbids_a_vote():
    group = Group(3)
    group.elect(1)
    core, other = group[2].core, group[3].core
    vote = Vote(sender=other.member, to=core.member, term=core.term, last_index=9, last_term=9)
    assert objection(core, vote, str) == f"it follows {group[1].core.member}, the leader of that term"
    ask = PreVote(other.member, core.member, core.term, core.term + 1, 9, 9)
    assert "has recently heard from its leader" in objection(core, ask, str)
    core.leader = None
    assert objection(core, ask, str) == ""
    shorter = PreVote(other.member, core.member, core.term, core.term + 1, 0, 0)
    assert "its own log is more up-to-date" in objection(core, shorter, str)


def test_every_kind_of_write_has_a_description():
    number, changes = encode_number(1500), [Change(b"k", b"v", 1)]
    values = {
        TRANSACT: encode_transaction(ReadSet(), changes),
        DELETE_RANGE: encode_range_delete(None, 5),
        PREPARE: encode_prepare(PreparedTransaction(TransactionId(1, 2, 3), 1, ReadSet(), changes)),
        COMMIT: encode_commit([1], ReadSet(), changes),
        ADD: encode_addition(7, 0),
        PUT_FOR: encode_expiring(b"v", 1500),
    }
    texts = [operation_text(entry(kind, b"k", values.get(kind, number))) for kind in CLIENT_KINDS]
    assert len(set(texts)) == len(texts)
    kept = encode_transaction(ReadSet(), [Change(b"k", b"v", KEPT)])
    assert operation_text(entry(TRANSACT, b"k", kept)).startswith("PUT k v with its current lease")
    assert {"PUT k v with lease 1", "grant a lease of 1.5 s", "renew lease 1500", "ADD k 7", "PUT k v for 1.5 s"} <= {
        *texts
    }


def data_of(page):
    """Return the JSON data embedded in a page."""
    found = re.search(r'<script type="application/json" id="trace">(.*?)</script>', page, re.DOTALL)
    return json.loads(found[1])


@pytest.mark.slow
def test_a_page_is_complete_and_deterministic(run):
    simulation, trace = run
    page = page_of(trace, "Seed 7")
    again = GroupSimulation(SEED)
    recorder = Recorder(again)
    again.run(SEED)
    assert page == page_of(recorder.end(), "Seed 7")
    data = data_of(page)
    assert len(data["events"]) == len(trace.events)
    assert len(data["calls"]) == len(simulation.history)
    for sent, _, arrivals in data["arrows"]:
        assert all(sent < arrival for arrival in arrivals)
    assert not re.search(r"(src|href)=|https?:", page), "it works offline"


def test_user_data_is_escaped_in_a_page():
    key = "</script><script>alert(1)</script>{script}{trace}<!--"
    trace = Trace(lambda: 0)
    lane = Lane("c0")
    trace.lanes.append(lane)
    trace.add(lane, Kind.CALL, key)
    page = page_of(trace, "</title><b>")
    assert data_of(page)["texts"] == [key]
    assert page.count("</script>") == page.count("<script") == 2
    assert "<b>" not in page


def test_a_non_linearizable_history_is_rendered_as_a_page():
    """The page shows the calls that prove the violation, and those around them."""
    history = [
        Operation(1, "PUT", b"k", b"old", 1000, 2000, False),
        Operation(1, "PUT", b"k", b"new", 3000, 4000, True),
        Operation(2, "GET", b"k", None, 3500, 9000, b"new"),
        Operation(3, "GET", b"k", None, 5000, 6000, b"old"),
    ]
    steps = check(history).broken[b"k"]
    data = data_of(page_of_violation(shortest(b"k", steps, lambda: False), steps, 1000))
    assert [name for name, _ in data["lanes"]] == ["c1", "c2", "c3"]
    chain = [data["texts"][data["events"][number][3]] for number in data["violation"]["chain"]]
    assert chain == ["PUT k new → found", "GET k → old"]
    assert data["violation"]["reasons"][-1].endswith("the next call must be 2 (got old).")


# --- The page in Chromium -------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def browser():
    with Page() as browser:
        browser.look(*LAPTOP, "light")
        yield browser
        assert browser.errors == []


@pytest.fixture(scope="module")
def first_stop(tmp_path_factory):
    """The tour's first page. In one instant, r0 is elected, and r1 loses power and starts again."""
    directory, stop = tmp_path_factory.mktemp("tour"), stops()[0]
    write_tour(directory, [attrs.evolve(stop, runs=stop.runs[:1])])
    return directory / "1-scene.html"


def load(browser, url):
    browser.open("about:blank")
    browser.wait("location.href === 'about:blank'")
    browser.open(url)
    browser.wait(f"!!{css('#moment h2')}")


def find(browser, words):
    """Search for the next event with these words. Return the role of each replica in the panel."""
    browser.value(f"search.value = {json.dumps(words)}; search.focus()")
    browser.press("Enter")
    assert words in browser.text("#moment p")
    cells = browser.value("[...document.querySelectorAll('#moment thead small:first-of-type')].map((c) => c.innerText)")
    return [cell.partition(",")[0] for cell in cells]


@pytest.mark.slow
def test_the_panel_tells_the_events_of_one_instant_apart(browser, first_stop):
    load(browser, first_stop.as_uri())
    assert find(browser, "r0 is the leader of term 2")[:2] == ["leader", "follower"]
    assert find(browser, "r1 loses power")[:2] == ["leader", "down"]
    assert find(browser, "r1 starts")[:2] == ["leader", "follower"]


@pytest.mark.slow
def test_a_replica_that_restarts_within_one_step_is_shown_as_down_in_between(browser, tmp_path):
    lab = led_by_s1(3).lab
    leader = lab.group.machines[0]
    lab.world.note("cut off", lambda: "S1")
    lab.world.note("crash", lambda: "S1")
    leader.crash()
    leader.start()
    lab.group.check()
    (tmp_path / "trace.html").write_text(page_of(lab.finish(), "A restart"))
    load(browser, (tmp_path / "trace.html").as_uri())
    roles = [find(browser, words)[0] for words in ("S1 is isolated", "S1 loses power", "S1 starts")]
    assert roles == ["leader", "down", "follower"]


@pytest.mark.slow
@pytest.mark.parametrize(("detail", "words"), [("messages", "r1 loses power"), ("all", "r0 heartbeat 0 of term 2")])
def test_a_reload_and_a_link_return_to_the_selected_event(browser, first_stop, detail, words):
    load(browser, first_stop.as_uri())
    browser.value(f"detail.value = '{detail}'; detail.dispatchEvent(new Event('change'))")
    find(browser, words)
    browser.wait("location.hash.startsWith(`#t=${seconds(page.cursor.at, 6)}`)")
    shown = "[element('moment').innerText, document.querySelector('.selected').innerText, detail.value]"
    selected, link = browser.value(shown), browser.value("location.href")
    browser.value("window.isStale = true")
    browser.call("Page.reload")
    browser.wait("!window.isStale && document.readyState === 'complete'")
    assert browser.value(shown) == selected
    load(browser, link)
    assert browser.value(shown) == selected
