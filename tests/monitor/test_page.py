"""The status page in a real browser, if one is installed: failures show up, data is escaped, and no errors occur.

`MADKV_PICTURES=DIR` saves screenshots there: light and dark, wide and narrow. Review them after changing the page.
`docs/status.png` is one, 1,200 pixels wide, of three machines with two partitions.
"""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.monitor.view import HISTORY_POINTS
from tests.monitor.browser import START_SECONDS_MAX, Browser
from tests.monitor.crafted import EVENTS, EVIL
from tests.processes import Process, StoreProcess, free_address, madkv
from tests.waiting import wait_until
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow
WAIT_SECONDS_MAX = 60.0
POLLS_MAX = 3
"""A request may share a survey that began before the failure, and the next one may get its cached result."""
SIZES = {"wide": (1280, 900), "narrow": (390, 844)}


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as browser:
        yield browser


def open_page(browser: Browser, url: str) -> None:
    browser.open("about:blank")
    browser.wait_for("location.href === 'about:blank'", START_SECONDS_MAX)
    browser.errors.clear()
    browser.open(url)
    browser.wait_for(f"location.href === '{url}' && document.querySelectorAll('.group').length > 0", START_SECONDS_MAX)


def keep_pictures(browser: Browser, name: str) -> None:
    if directory := os.environ.get("MADKV_PICTURES"):
        for size, (width, height) in SIZES.items():
            for scheme in ("light", "dark"):
                browser.look(width, height, scheme)
                browser.picture(Path(directory) / f"{name}-{size}-{scheme}.png")
    browser.look(*SIZES["wide"], "light")


def is_gone(node: str) -> str:
    return f"[...document.querySelectorAll('tr.gone th')].some((each) => each.innerText.startsWith('{node}'))"


def record_polls(browser: Browser, until: str) -> None:
    """Count the page's requests in `polls` until a condition holds, and keep its pauses in `pausesMs`."""
    browser.value(f"""{{
        const {{ fetch, setTimeout }} = window;
        window.polls = 0;
        window.pausesMs = [];
        window.fetch = (...given) => {{ if (!({until})) polls++; return fetch(...given); }};
        window.setTimeout = (call, ms) => {{ pausesMs.push(ms); return setTimeout(call, ms); }};
    }}""")


def test_a_killed_leader_shows_in_the_next_polls(tmp_path: Path, browser: Browser) -> None:
    with Cluster.local(tmp_path, 2, 3, 3, http=True) as cluster:
        browser.look(*SIZES["wide"], "light")
        open_page(browser, cluster.shape.pages()[cluster.shape.node("m.0")])
        browser.wait_for("document.getElementById('health').innerText === 'healthy'", START_SECONDS_MAX)
        assert browser.value("document.querySelectorAll('.group').length") == 3
        assert browser.value("document.querySelectorAll('tbody tr').length") == 9
        assert browser.value("document.querySelectorAll('.role.leader').length") == 3
        keep_pictures(browser, "well")
        leader = wait_until(lambda: cluster.leader("s0"))
        cluster.kill(leader)
        record_polls(browser, until=is_gone(str(leader)))
        browser.wait_for(is_gone(str(leader)), WAIT_SECONDS_MAX)
        assert browser.value("polls") <= POLLS_MAX
        assert browser.value("document.getElementById('ailments').innerText").startswith(f"{leader} does not answer")
        keep_pictures(browser, "killed")
        links = "[...document.querySelectorAll('th a[href]')].map((link) => link.href)"
        pages = {url for node, url in cluster.shape.pages().items() if str(node) not in ("m.0", str(leader))}
        assert set(browser.value(links)) == pages
        browser.wait_for("document.querySelectorAll('.headless').length === 0", WAIT_SECONDS_MAX)
        browser.wait_for(
            f"document.getElementById('events').innerText.includes('{leader} stopped responding')", WAIT_SECONDS_MAX
        )
        cluster.start(leader)
        cluster.wait_until_caught_up(leader)
        browser.wait_for("document.getElementById('health').innerText === 'healthy'", WAIT_SECONDS_MAX)
        browser.wait_for(
            f"document.getElementById('events').innerText.includes('{leader} is responding again')", WAIT_SECONDS_MAX
        )
        assert max(browser.value("pausesMs")) <= 1000
        keep_pictures(browser, "back")
        for width in (360, 390, 600, 800, 1280, 2000):
            browser.look(width, 800, "light")
            assert browser.value("document.documentElement.scrollWidth") <= width, "nothing is wider than the window"
        assert browser.errors == []
        # Kill the node that serves the page. The page reports this and keeps the last known state.
        cluster.kill(cluster.shape.node("m.0"))
        browser.wait_for("!document.getElementById('gone').hidden", WAIT_SECONDS_MAX)
        assert browser.value("document.querySelectorAll('tbody tr').length") == 9
        keep_pictures(browser, "gone")


@pytest.mark.parametrize(
    ("scene", "summary", "red", "amber", "links"),
    [
        ("certificates", "healthy", 0, 1, 8),
        ("down", "2 nodes unreachable", 2, 0, 6),
    ],
)
def test_problems_are_displayed(browser: Browser, scene: str, summary: str, red: int, amber: int, links: int) -> None:
    with Process([sys.executable, "-m", "tests.monitor.crafted", scene]) as daemon:
        browser.look(*SIZES["wide"], "light")
        open_page(browser, daemon.wait_for(r"(http://\S+)")[1])
        assert browser.value("document.getElementById('health').innerText") == summary
        assert browser.value("document.title") == (f"! {summary} · MadKV m.0" if red else "MadKV m.0")
        for name, count in (("ailments", red), ("warnings", amber)):
            assert browser.value(f"document.querySelectorAll('#{name} li').length") == count
            assert browser.value(f"document.getElementById('{name}').hidden") == (count == 0)
        points = "(line.getAttribute('d') || '').split('L').length"
        drawn = browser.value(f"[...document.querySelectorAll('path.writes')].map((line) => {points})")
        assert drawn == [1, HISTORY_POINTS + 1, HISTORY_POINTS + 1], "of partitions, up to now"
        assert browser.value("document.querySelectorAll('th a[href]').length") == links, (
            "of nodes that answer, but this one"
        )
        assert browser.value("document.querySelectorAll('th a[href]')[0].href") == "http://127.0.0.1:9101/"
        keep_pictures(browser, scene)
        assert browser.errors == []


@pytest.mark.parametrize("is_hidden", [False, True], ids=["in front", "in the background"])
def test_the_title_warns_when_the_node_that_serves_the_page_stops(browser: Browser, is_hidden: bool) -> None:
    with Process([sys.executable, "-m", "tests.monitor.crafted", "certificates"]) as daemon:
        open_page(browser, daemon.wait_for(r"(http://\S+)")[1])
        assert browser.value("document.title") == "MadKV m.0"
        # A headless browser hides no tab. The page's pauses are cut short, so that the test need not wait for them.
        browser.value(f"""{{
            Object.defineProperty(document, "hidden", {{ value: {json.dumps(is_hidden)} }});
            const {{ setTimeout }} = window;
            window.setTimeout = (call, ms) => {{ window.pauseMs = ms; return setTimeout(call, 50); }};
        }}""")
        browser.wait_for("window.pauseMs > 0", WAIT_SECONDS_MAX)
        assert (browser.value("pauseMs") > 1000) == is_hidden
    browser.wait_for("!document.getElementById('gone').hidden", WAIT_SECONDS_MAX)
    assert browser.value("document.title") == "? no answer · MadKV m.0"


def test_the_chart_and_past_outages_survive_a_split(tmp_path: Path, browser: Browser) -> None:
    http = free_address()
    peak = "document.querySelector('[data-key=s0] [data-is=peak]').textContent"
    outages = "[...document.querySelectorAll('#events li')].filter((row) => /stopped responding/.test(row.innerText))"
    with StoreProcess(tmp_path / "0", "--http", http) as store, BlockingClient(store.address) as client:
        open_page(browser, f"http://{http}/")
        with StoreProcess(tmp_path / "1", "--join", store.address):
            browser.wait_for("document.querySelectorAll('tbody tr:not(.gone)').length === 4", WAIT_SECONDS_MAX)
        browser.wait_for(f"{outages}.length >= 2", WAIT_SECONDS_MAX)
        with StoreProcess(tmp_path / "1"):

            def is_write_in_history() -> bool:
                client.put("key", "value")
                return browser.value("lastView.history.some((point) => point.rates.s0?.[1] > 0)")

            wait_until(is_write_in_history)
            history = browser.value("lastView.history")
            split = madkv("split", "m", "--yes", "--address", store.address)
            assert split.returncode == 0, split.stderr
            browser.wait_for("lastView.here === 'm.0' && lastView.groups.length === 3", WAIT_SECONDS_MAX)
            keep_pictures(browser, "split")
            assert browser.value("lastView.history")[: len(history)] == history
            assert browser.value(peak).startswith("peak")
            assert browser.value(f"{outages}.length") >= 2


def test_a_selected_line_stays_selected_while_the_lines_change(browser: Browser) -> None:
    def report(*lines: str) -> None:
        browser.value(f"window.ailments = {json.dumps(lines)}")
        shown = "[...document.querySelectorAll('#ailments li')].map((line) => line.textContent)"
        browser.wait_for(f"{shown}.join() === window.ailments.join()", WAIT_SECONDS_MAX)

    with Process([sys.executable, "-m", "tests.monitor.crafted", "down"]) as daemon:
        open_page(browser, daemon.wait_for(r"(http://\S+)")[1])
        browser.value("""{
            const { fetch } = window;
            const replaced = async (response) => Response.json({ ...(await response.json()), ailments });
            window.ailments = [];
            window.fetch = (...given) => fetch(...given).then(replaced);
        }""")
        down, behind = "m.2 does not answer", "s0.1 is {} entries behind"
        report(down, behind.format(990))
        browser.value("""{
            const text = document.querySelector('#ailments li:last-child').firstChild;
            getSelection().setBaseAndExtent(text, 0, text, text.length);
        }""")
        for lines in (
            ["s1.1 is 5 entries behind", down, behind.format(990)],
            [down, down, behind.format("1,200")],
            [behind.format(7)],
        ):
            report(*lines)
            assert browser.value("getSelection().toString()") == lines[-1]


def test_the_page_works_behind_a_proxy_under_a_path(browser: Browser) -> None:
    with Process([sys.executable, "-m", "tests.monitor.crafted", "certificates", "/madkv/m.0"]) as daemon:
        open_page(browser, url := daemon.wait_for(r"(http://\S+/madkv/m\.0/)")[1])
        assert browser.value("document.querySelectorAll('tbody tr').length") == 9
        assert browser.value("getComputedStyle(document.querySelector('main')).display") == "grid"
        browser.wait_for("document.querySelector('.mark').complete", START_SECONDS_MAX)  # loaded, or failed to load
        assert browser.value("document.querySelector('.mark').naturalWidth") > 0
        assert {each.removeprefix(url) for each in browser.value("[...document.links].map((link) => link.href)")} == {
            "metrics",
            "healthz",
            "readyz",
            "cluster.json",
        }
        assert browser.errors == []


def test_data_never_becomes_markup(browser: Browser) -> None:
    with Process([sys.executable, "-m", "tests.monitor.crafted", "evil"]) as daemon:
        open_page(browser, daemon.wait_for(r"(http://\S+)")[1])
        assert browser.value("document.querySelectorAll('#events li').length") == len(EVENTS)
        assert EVIL in browser.value("document.getElementById('ailments').innerText")
        assert browser.value("document.querySelectorAll('main img, main script, ul img, header span img').length") == 0
        assert browser.value("document.querySelectorAll('th a[href]').length") == 0
        assert browser.value("document.body.dataset.evil") is None
        assert browser.errors == []
