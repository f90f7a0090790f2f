"""The laboratory's page in Chromium, with real mouse and key events. `MADKV_PICTURES=DIR` keeps screenshots."""

import json
import re
import signal
import sys

import pytest

from tests.monitor.browser import START_SECONDS_MAX
from tests.processes import Process
from tests.simulation.lab_page import FINAL_STATES, LAPTOP, PHONE, Page, css, named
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
    page.value("window.isStale = true")
    page.open(url)
    page.wait("!window.isStale && !!document.querySelector('.node') && page.state !== null")
    page.go_to(500)
    yield page
    assert page.errors == []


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


# --- Scenarios and sessions -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_reaches_its_goal_with_the_last_of_at_most_ten_clicks(page, name):
    """The clicks are read from the instructions on the page."""
    page.choose(name)
    assert page.is_visible(css("#instructions"))
    instructions = page.value("element('instructions').innerHTML")
    steps = re.findall(r"<kbd>(.+?)</kbd>(?: ×(\d))?", instructions)
    clicks = [target for target, count in steps for _ in range(int(count or 1))]
    assert len(clicks) <= 10
    assert not FINAL_STATES[name](page.value("page.state.replicas"))
    for target in clicks:
        assert page.text("#lesson") == ""
        page.click(named(target))
    assert FINAL_STATES[name](page.value("page.state.replicas"))
    assert page.text("#lesson") == SCENARIOS[name].lesson and page.is_visible(css("#lesson"))
    page.keep_pictures(name)


def test_a_session_begun_from_a_scenario_is_saved_opened_and_traced(page, tmp_path):
    page.choose("snapshot")
    prepared = page.value("page.state")
    page.click(named("S3"))
    page.click(named("Restart"))
    page.value("element('milestone').click(); element('milestone').click()")  # The second click must not be lost.
    page.wait_until_idle()
    final = page.value("page.state")
    assert final["isGoalReached"]
    page.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.click(named("Save"))
    saved = tmp_path / "raft-session.json"
    # Chromium renames the file when the download is complete.
    wait_until(saved.exists, seconds=START_SECONDS_MAX)
    page.click(named("Start over"))
    assert page.value("page.state") == prepared
    page.choose("3")
    page.click(named("Undo"))
    assert page.value("page.state") == prepared

    file_input = page.call("Runtime.evaluate", expression="element('file')")["result"]["objectId"]
    page.call("DOM.setFileInputFiles", objectId=file_input, files=[str(saved)])
    page.wait("page.state.now === 0")
    page.go_to(final["now"])
    assert page.value("page.state") == final
    assert page.text("#lesson") == SCENARIOS["snapshot"].lesson

    page.value("element('story').target = '_self'")
    page.value(f"{named('Trace')}.click()")
    page.wait("document.title.startsWith('Laboratory session') && document.querySelectorAll('#rows li').length > 9")


def test_a_link_opens_a_session_and_a_damaged_one_gets_a_message(page):
    """tests/site has more cases, in the site's copy of this page."""
    page.choose("figure-8")
    page.click(named("Link"))
    link, state = page.value("[location.href, page.state]")

    def load(url):
        page.open("about:blank")
        page.wait("location.href === 'about:blank'")
        page.open(url)
        page.wait("!!document.querySelector('.node') && !document.querySelector('[aria-busy=true]')")

    load(link)
    assert page.value("page.state") == state
    load(link[:-20])
    assert "This link is damaged" in page.text("#notice") and page.now == 0
