"""The laboratory's page in Chromium, with real mouse and key events. `MADKV_PICTURES=DIR` keeps screenshots."""

import json
import re
import signal
import sys
from pathlib import Path

import pytest

from tests.monitor.browser import START_SECONDS_MAX
from tests.processes import Process
from tests.simulation.lab_page import FINAL_STATES, IS_VISIBLE, LAPTOP, PHONE, Page, css, named
from tests.waiting import wait_until
from tools.lab.scenarios import SCENARIOS

pytestmark = pytest.mark.slow

SESSION = {"version": 1, "seed": 2, "replicas": 5, "steps": [{"at": 0, "do": "time out", "replica": 1}], "ends": 0}


@pytest.fixture(scope="module")
def browser_and_url(tmp_path_factory):
    saved = tmp_path_factory.mktemp("lab") / "saved.json"
    saved.write_text(json.dumps(SESSION))
    with Process([sys.executable, "-m", "tools.lab", str(saved), "open=no"]) as server, Page() as browser:
        yield browser, server.wait_for(r"(http://\S+)")[1]
        server.signal(signal.SIGINT)
        assert server.wait() == 0


@pytest.fixture
def page(browser_and_url):
    """A freshly loaded page at t = 0.5 s, when S1 is the leader."""
    page, url = browser_and_url
    page.errors.clear()
    page.look(*LAPTOP, "light")
    page.load_afresh(url)
    page.go_to(500)
    yield page
    assert page.errors == []


def clicks_of_guide(page, first_step=1):
    """Return the names that the instructions on the page say to click on."""
    instructions = page.value("[...element('instructions').children].map((step) => step.innerHTML)")
    steps = re.findall(r"<kbd>(.+?)</kbd>(?: ×(\d))?", "".join(instructions[first_step - 1 :]))
    return [target for target, count in steps for _ in range(int(count or 1))]


def save(page, directory):
    page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(directory))
    page.click(named("Save"))
    saved = directory / "raft-session.json"
    # Chromium renames the file when the download is complete.
    wait_until(saved.exists, seconds=START_SECONDS_MAX)
    return saved


# --- Keyboard -------------------------------------------------------------------------------------------------------


def test_space_runs_after_a_click_on_an_action(page):
    page.click(named("S1"))
    page.click(named("Client writes"))
    page.wait("page.state.calls.length === 1")
    page.press(" ")
    assert page.text("#play") == "Pause"
    page.wait("element('events').innerText.includes('entry 2')")
    page.press(" ")
    assert (page.text("#play"), page.requests) == ("Run", 1)


@pytest.mark.parametrize("control", ["#play", "#time", "#speed", "summary", ".node"])
def test_arrow_keys_step_after_a_click_on_a_control(page, control):
    page.click(css(control))
    if control == "#speed":
        page.press("Enter")  # close the drop-down list
    page.go_to(500)
    last_event_ms = page.value("Math.ceil(page.state.events.at(-1)[0])")
    page.press("ArrowLeft")
    assert page.now == last_event_ms
    page.press("ArrowLeft")
    assert page.now < last_event_ms
    page.press("ArrowRight")
    assert (page.now, page.value("element('speed').value")) == (last_event_ms, "0.1")


def test_controls_focused_with_tab_keep_their_keys(page):
    page.click(named("S1"))
    page.click(named("Client writes"))
    page.tab_to(named("Client writes"))
    page.press(" ")
    page.press("Enter")
    assert (page.requests, page.text("#play")) == (3, "Run")
    page.press("u")
    assert page.requests == 2, "a key that the button does not use is still a shortcut"
    page.tab_to(css("#speed"))
    page.press("ArrowDown")
    assert page.value("element('speed').value") == "0.25"
    page.tab_to(css("#time"))
    page.press("ArrowLeft")
    assert page.now == 499
    page.tab_to(named("S2"))
    page.press(" ")
    page.tab_to(named("Cut power"))
    page.press("Enter")
    assert (page.text("#about"), page.value("document.activeElement.textContent")) == ("S2 is down.", "Cut power")


def test_a_text_field_keeps_its_keys(page):
    page.value("document.querySelector('header').append(Object.assign(make('input'), { id: 'field' }))")
    page.click(css("#field"))
    for key in ("n", "ArrowLeft", " "):
        page.press(key)
    assert (page.value("element('field').value"), page.now, page.text("#play")) == (" n", 500, "Run")


# --- Layout ---------------------------------------------------------------------------------------------------------


def test_on_a_laptop_the_effect_of_an_action_is_visible_without_scrolling(page):
    page.click(named("S1"))
    for value in range(1, 11):  # More entries and requests than the panels show.
        page.click(named("Client writes"))
        page.wait(f"element('calls').innerText.includes('PUT x {value} ')")
        page.go_to(page.now + (200 if value < 10 else 61))
    newest_request = "[...element('calls').children].find((line) => line.innerText.includes('PUT x 10 '))"
    newest_entry = css("#moment tbody tr:last-child .entry")
    for target in (newest_request, css("#events li"), css("#reasons li"), newest_entry, css("#moment .pairs")):
        assert page.is_visible(target), target
    assert page.is_visible(named("Client writes")) and page.is_visible(css("#play"))
    assert page.value("[...document.querySelectorAll('*')].every((each) => each.scrollTop === 0)")
    page.keep_pictures("free-play")


def test_on_a_phone_ring_actions_newest_event_and_time_controls_fit_on_one_screen(page):
    page.look(*PHONE, "light")
    page.click(named("S1"))
    page.click(named("Client writes"))
    page.value("element('ring').scrollIntoView()")
    for target in (css("#ring"), named("Client writes"), css("#events li"), css("#play")):
        assert page.is_visible(target), target
    assert "PUT x 1" in page.text("#events li")
    for width in (360, 390, 600, 1001, 2000):
        page.look(width, 700, "light")
        assert page.value("document.documentElement.scrollWidth") <= width


def test_every_entry_of_a_long_log_can_be_reached_with_the_keyboard_and_read_in_full(page, tmp_path):
    writes = [{"at": 500 + 100 * number, "do": "write", "replica": 1} for number in range(30)]
    changes = [
        {"at": 4000, "do": "remove voter", "replica": 5},
        {"at": 5000, "do": "add voter", "replica": 5},
    ]
    (tmp_path / "long.json").write_text(
        json.dumps(SESSION | {"steps": [*SESSION["steps"], *writes, *changes], "ends": 7000})
    )
    page.open_file(tmp_path / "long.json")
    page.go_to(7000)
    texts = page.value(
        "[...document.querySelectorAll('#moment tbody td:nth-child(2)')].map((cell) => cell.lastChild.data)"
    )
    members = ["{1,2,3,4}", "{1,2,3,4}; learners: {5}", "{1,2,3,4,5}"]
    assert texts == ["no-op", *(f"x = {value}" for value in range(1, 31)), *members]
    assert page.requests == 30
    for size in (PHONE, LAPTOP):
        page.look(*size, "light")
        is_whole = "(cell) => cell.scrollWidth <= cell.clientWidth && cell.scrollHeight <= cell.clientHeight"
        assert page.value(f"[...document.querySelectorAll('#moment td')].every({is_whole})")
    oldest, newest = (css(f"#moment tbody tr:{which}-child .entry") for which in ("first", "last"))
    assert page.is_visible(newest) and not page.is_visible(oldest)
    page.tab_to(css("#moment"))
    page.press("Home")
    page.wait(f"({IS_VISIBLE})({oldest})")  # Scrolling is animated.
    page.click_on("S1", "Client writes", "Next milestone")
    assert page.is_visible(oldest), "a new entry does not take the reader away"
    page.tab_to(css("#moment"))
    page.press("End")
    page.wait(f"({IS_VISIBLE})({newest})")
    assert page.is_visible(css("#moment thead b"))


# --- Why nothing happens. test_lab_explanations.py has more cases. --------------------------------------------------


def readable_reasons(page):
    """Return the lines of the panel that can be read in full without scrolling."""
    return page.value(f"[...element('reasons').children].filter({IS_VISIBLE}).map((line) => line.innerText)")


def test_a_lost_quorum_is_explained_with_the_cut_links_before_and_after_the_leader_steps_down(page):
    page.click_on("S3", "Isolate", "S4", "Isolate", "S5", "Isolate")
    for at_ms, role in [(500, "leader"), (5000, "pre-candidate")]:
        page.go_to(at_ms)
        assert page.text("#replicas small").startswith(role)
        lines = readable_reasons(page)
        assert lines == page.value("page.state.reasons")
        assert lines[0].startswith("No quorum can be reached") and "Cut links: all those of S3, S4 and S5" in lines
    page.keep_pictures("lost-quorum")


def test_the_explanation_of_a_stalled_disk_agrees_with_the_ring_and_the_logs(page):
    page.click_on("S2", "Stall disk", "S1")
    for _ in range(2):
        page.click_on("Client writes")
        page.go_to(page.now + 500)
    reasons = " ".join(readable_reasons(page))
    assert "S2 does not acknowledge entries 2 to 3 yet: not on its disk" in reasons
    assert "disk stalled" in page.value(f"{named('S2')}.textContent")
    assert "commit index 3" in page.text("#replicas td:nth-of-type(2)") and "does not tell S2" not in reasons
    looks_dotted = """(cell) => {
        const { borderStyle, borderColor, backgroundColor } = getComputedStyle(cell);
        return borderStyle === "dotted" && borderColor !== backgroundColor;
    }"""
    cells = "[...document.querySelectorAll('#entries td:nth-of-type(2)')]"
    assert page.value(f"{cells}.map({looks_dotted})") == [False, True, True]
    page.keep_pictures("stalled-disk")


def test_a_leader_with_a_stalled_disk_says_why_it_hands_over(page):
    page.click_on("S1", "Stall disk", "Client writes")
    page.go_to(1500)
    page.click(named("Next milestone"))
    why = r"S1 .*hands its leadership to S\d.*: its disk is stalled"
    assert re.search(why, "\n".join(readable_reasons(page))) and re.search(why, page.text("#events li"))
    page.keep_pictures("handover")
    page.go_to(4000)
    assert page.text("#replicas small").startswith("follower") and re.search(why, page.text("#events"))


def test_a_leader_that_has_removed_itself_says_why_it_hands_over(page):
    page.click_on("S1", "Remove voter")
    page.go_to(1500)
    assert re.search(r"S1 hands its leadership to S\d.*: it is no longer a voter", page.text("#events"))


def test_next_milestone_stops_where_a_membership_change_lapses_and_the_page_says_why(page):
    page.click_on("S2", "Cut power", "S3", "Cut power", "S5", "Remove voter", "Next milestone")
    (line,) = readable_reasons(page)
    assert line.startswith("The removal of S5 has lapsed") and "none from S2" in line
    assert line in page.text("#events li")
    page.keep_pictures("lapsed-change")


# --- Scenarios ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_reaches_its_goal_with_the_last_of_at_most_ten_clicks(page, name):
    """The clicks are read from the instructions on the page."""
    page.choose(name)
    assert page.is_visible(css("#instructions"))
    clicks = clicks_of_guide(page)
    assert len(clicks) <= 10
    assert not FINAL_STATES[name](page.value("page.state.replicas"))
    for target in clicks:
        assert page.text("#lesson") == "" and "Go back" not in page.text("#guide")
        page.click(named(target))
    assert FINAL_STATES[name](page.value("page.state.replicas"))
    assert page.text("#lesson") == SCENARIOS[name].lesson and page.is_visible(css("#lesson"))
    page.keep_pictures(name)


def test_the_guide_offers_to_go_back_after_an_early_run_and_can_then_be_finished(page):
    page.choose("stale-leader")
    page.value("element('speed').value = '1'")
    page.click(named("Run"))
    page.wait("page.state.replicas[0].role !== 'leader'")
    page.click(named("Pause"))
    assert "Go back to step 1" in page.text("#guide") and page.is_visible(css("#rejoin"))
    page.keep_pictures("deviation")
    page.click_on("Go back to step 1", *clicks_of_guide(page))
    assert page.text("#lesson") == SCENARIOS["stale-leader"].lesson


def test_going_back_keeps_the_steps_that_were_followed(page):
    """test_lab_guides.py deviates at every step of every scenario."""
    page.choose("figure-8")
    page.click_on("S1", "Cut power", "S2", "Restart")
    assert "Go back to step 2" in page.text("#guide")
    page.click_on("Go back to step 2", *clicks_of_guide(page, first_step=2))
    assert page.text("#lesson") == SCENARIOS["figure-8"].lesson


def test_the_advice_for_step_e_of_figure_8_leads_to_a_guide(page):
    page.choose("figure-8")
    page.click_on(*clicks_of_guide(page))
    advice = page.text("#lesson").partition("For step (e)")[2]
    menu = page.value("[...element('scenarios').children].map((option) => [option.value, option.text])")
    (name,) = [name for name, title in menu if f"“{title}”" in advice]
    page.choose(name)
    page.click(named("Next milestone"))
    assert "S1 commits entries 1 to 3" in page.text("#events li") and "Go back" not in page.text("#guide")


@pytest.mark.parametrize("source", ["link", "file"])
def test_start_over_returns_to_the_start_of_a_scenario_that_was_opened_at_its_end(page, source, tmp_path):
    page.choose("lost-entry")
    start = page.moment
    page.click_on(*clicks_of_guide(page))
    end = page.moment
    if source == "link":
        page.click(named("Link"))
        page.load_afresh(page.value("location.href"))
    else:
        page.open_file(save(page, tmp_path))
    page.click(named("Start over"))
    assert (page.moment, page.text("#lesson")) == (start, "")
    page.click(named("Undo"))
    assert page.moment == end


def test_start_over_rewinds_a_linked_session_without_a_scenario(page):
    page.click_on("S1", "Client writes", "Next milestone", "Link")
    page.load_afresh(page.value("location.href"))
    session = page.value("page.session")
    page.click(named("Start over"))
    assert (page.now, page.value("page.session")) == (0, session)


# --- Actions that fail ----------------------------------------------------------------------------------------------


def test_an_undo_that_failed_takes_back_one_action_when_it_is_repeated(page):
    page.click_on("S1", *["Client writes"] * 4)
    page.call("Network.enable")
    page.call("Network.setBlockedURLs", urls=["*/view"])
    page.click_on("Undo", "Undo")
    notice = page.text("#notice")
    page.call("Network.setBlockedURLs", urls=[])
    page.call("Network.disable")
    assert notice.startswith("No response") and page.requests == 4
    page.click(named("Undo"))
    assert page.requests == 3
    page.reload()
    page.click(named("Undo"))
    assert page.requests == 2


@pytest.mark.parametrize("action", ["Cut power", "Isolate", "Stall disk"])
def test_a_double_click_acts_once_and_gets_a_plain_sentence(page, action):
    page.click(named("S1"))
    before = page.moment
    page.value(f"{named(action)}.click(); {named(action)}.click()")  # Both come before the first response.
    page.wait_until_idle()
    assert page.text("#notice") == f"“{action}” no longer applies, so the last click did nothing."
    page.keep_pictures("double-click")
    page.click(named("Undo"))
    assert page.moment == before


def test_an_action_that_the_replicas_refuse_gets_a_plain_sentence(page):
    page.click_on("S1", "Cut power", "Remove voter")
    assert page.text("#notice") == "A membership change needs a leader."
    page.errors[:] = [error for error in page.errors if "status of 400" not in error]


# --- Files, links and reloads ---------------------------------------------------------------------------------------


def test_a_session_begun_from_a_scenario_is_saved_opened_and_traced(page, tmp_path):
    page.choose("snapshot")
    prepared = page.value("page.state")
    page.click(named("S3"))
    page.click(named("Restart"))
    page.value("element('milestone').click(); element('milestone').click()")  # The second click must not be lost.
    page.wait_until_idle()
    final = page.value("page.state")
    assert final["isGoalReached"]
    saved = save(page, tmp_path)
    page.click(named("Start over"))
    assert page.value("page.state") == prepared
    page.choose("3")
    page.click(named("Undo"))
    assert page.value("page.state") == prepared

    page.open_file(saved)
    assert page.value("page.state") == final
    assert page.text("#lesson") == SCENARIOS["snapshot"].lesson

    page.value("element('story').target = '_self'")
    page.value(f"{named('Trace')}.click()")
    page.wait("document.title.startsWith('Laboratory session') && document.querySelectorAll('#rows li').length > 9")


def test_a_file_opens_at_the_moment_at_which_it_was_saved_also_from_the_command_line(page, tmp_path):
    page.click_on("S1", "Client writes", "Next milestone", "Next milestone", "Cut power")
    page.go_to(page.now - 30)
    moment, saved = page.moment, save(page, tmp_path)
    page.choose("3")
    assert page.open_file(saved) == ""
    assert page.moment == moment
    saved.write_text(saved.read_text(), encoding="utf-16")
    with Process([sys.executable, "-m", "tools.lab", str(saved), "open=no"]) as server:
        page.load_afresh(server.wait_for(r"(http://\S+)")[1])
        assert page.moment == moment


def test_a_file_saved_by_version_0_11_0_opens_at_its_end(page):
    """That release did not save the time that was shown. The file has a scenario that was played to its goal."""
    path = Path(__file__).with_name("lab_session_32571830.json")
    assert page.open_file(path).startswith("✓")
    assert (page.now, page.text("#lesson")) == (json.loads(path.read_text())["ends"], SCENARIOS["stale-leader"].lesson)


def test_a_file_opens_however_an_editor_has_formatted_it(page, tmp_path):
    text = json.dumps(SESSION | {"ends": 700}, indent=4)
    files = {
        "900 KB": text.ljust(900_000).encode(),
        "byte order mark and CRLF": text.replace("\n", "\r\n").encode("utf-8-sig"),
        "UTF-16": text.encode("utf-16"),
    }
    for name, content in files.items():
        page.go_to(500)
        (tmp_path / name).write_bytes(content)
        assert (page.open_file(tmp_path / name), page.now) == ("", 700), name


def test_a_file_that_cannot_be_opened_gets_a_message_with_the_cause_and_changes_nothing(page, tmp_path):
    causes = {
        "it is empty": "",
        "it is not JSON": json.dumps(SESSION)[:-1],
        "it has no steps": "null",
        "`at` must be an integer": SESSION | {"at": "noon"},
        "`madkv` must be a version": SESSION | {"madkv": "<b>"},
        "S1 is already running. It was made with MadKV 0.2.9": SESSION
        | {"madkv": "0.2.9", "steps": [{"at": 0, "do": "restart", "replica": 1}]},
        "at most 2000 steps": SESSION | {"steps": SESSION["steps"] * 2001},
        "the limit of 10 MB": " " * 10_000_001,
        "the limit of 160 KB": SESSION | {"steps": SESSION["steps"] * 21_000},  # 900 KB
    }
    moment, path = page.moment, tmp_path / "lab.json"
    for cause, content in causes.items():
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        notice = page.open_file(path)
        assert cause in notice and "lab.json" in notice
        assert page.moment == moment
    page.errors[:] = [error for error in page.errors if "status of 400" not in error]


@pytest.mark.parametrize("beginning", ["file", "free play", "scenario", "link"])
def test_a_reload_continues_the_session_at_the_same_time(page, beginning):
    if beginning == "link":
        page.click(named("Link"))
    elif beginning != "file":
        page.choose({"free play": "3", "scenario": "lost-entry"}[beginning])
    page.click_on("S1", "Client writes", "Next milestone", "Cut power")
    page.go_to(page.now - 1)
    moment, setup = page.moment, page.value("element('setup').value")
    page.click(named("Start over"))
    start = page.moment
    page.click(named("Undo"))
    page.reload()
    assert (page.moment, page.value("element('setup').value")) == (moment, setup)
    page.click(named("Start over"))
    assert page.moment == start
    page.click(named("Undo"))


@pytest.mark.parametrize("way", ["from another page", "pasted", "menu"])
def test_undo_brings_back_a_replaced_session_even_after_a_reload(page, way):
    page.choose("3")
    page.click_on("Next milestone", "S1", "Client writes")
    moment, address = page.moment, page.value("location.href")
    if way == "from another page":
        page.open("about:blank")
        page.wait("location.href === 'about:blank'")
        page.wait_for_next_load(lambda: page.open(f"{address}#split-vote"))
    elif way == "pasted":
        page.follow("#split-vote")
    else:
        page.choose("5")
    page.click(named("Next milestone"))
    page.reload()
    assert page.moment != moment
    page.click(named("Undo"))
    assert page.moment == moment


def test_a_reload_does_not_follow_the_link_in_the_address_again(page):
    page.choose("3")
    moment = page.moment
    page.follow("#split-vote")
    page.reload()
    page.click(named("Undo"))
    assert page.moment == moment


def test_a_page_that_the_browser_has_cached_continues_the_latest_session(page):
    """Another page of the same tab may have changed the session. The local server's pages are never cached."""
    moment, latest = page.moment, page.value("sessionStorage.getItem(storageKey())")
    page.choose("3")
    page.value("dispatchEvent(new PageTransitionEvent('pagehide', { persisted: true }))")
    page.value(f"sessionStorage.setItem(storageKey(), {json.dumps(latest)})")
    page.go_to(100)  # A page that was left running goes on until the reload takes effect.
    revive = "dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }))"
    page.wait_for_next_load(lambda: page.value(revive))
    assert page.moment == moment


def test_a_reload_follows_a_link_that_has_not_opened_yet(page):
    page.value("history.pushState(null, '', '#split-vote')")  # Unlike a pasted address, this fires no event.
    page.reload()
    assert page.value("page.session.scenario") == "split-vote"


def test_a_list_keeps_its_place_during_a_run(page):
    page.choose("3")
    page.click_on("S1", "Time out", *["Client writes"] * 12)
    calls = page.value("page.state.calls")
    page.value("element('calls').scrollTop = 40")
    page.click(named("Run"))
    page.wait(f"JSON.stringify(page.state.calls) !== JSON.stringify({json.dumps(calls)})")
    page.click(named("Pause"))
    assert page.value("element('calls').scrollTop") == 40


def test_an_address_opens_what_it_names_each_time_that_it_is_pasted(page):
    page.click(named("Link"))
    for fragment in (page.value("location.hash"), "#lost-entry"):
        page.choose("3")
        page.follow(fragment)
        moment = page.moment
        page.click_on("S1", "Cut power")
        page.follow(fragment)
        assert (page.moment, page.value("location.hash")) == (moment, fragment)


def test_a_link_opens_a_session_and_a_damaged_one_gets_a_message(page):
    """tests/site has more cases, in the site's copy of this page."""
    page.choose("figure-8")
    page.click(named("Link"))
    link, state = page.value("[location.href, page.state]")
    page.load_afresh(link)
    assert page.value("page.state") == state
    page.load_afresh(link[:-20])
    assert "This link is damaged" in page.text("#notice") and page.now == 0
