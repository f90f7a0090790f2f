"""The tour's pages, and their layout in a real browser if one is installed."""

import json
import os
import re
from pathlib import Path

import attrs
import pytest

from tests.monitor.browser import START_SECONDS_MAX, Browser
from tools.mutations.lessons import LESSONS
from tools.mutations.tour import main, stops, write_tour
from tools.scenes.simulated import name_of

pytestmark = pytest.mark.slow

FIGURE_8 = 4
WIDTHS = {"wide": 1600, "narrow": 390}
OVERFLOWING = """
[...document.querySelectorAll("#rows li")].filter((row, place, all) => {
    const text = row.querySelector("span").getBoundingClientRect();
    const next = all[place + 1]?.getBoundingClientRect().top ?? Infinity;
    return text.right > innerWidth || text.bottom > next + 1;
}).length
"""
"""Counts the event rows that overlap the next row or overflow the page."""
CLAIMS = {
    "1-scene": {
        "candidates in the same term": "r0 becomes a candidate in term 2 .* r2 becomes a candidate in term 2",
        "It persisted its vote": "r1 starts; its disk holds term 2, a vote for r0 and ",
        "refuses the second candidate": "r1 votes for r0 in term 2 .* r1 loses power.* r1 refuses to vote for r2",
    },
    "1-mistake": {"two leaders of that term": r"r0 (is the leader of term \d).* r2 loses power.* r1 \1"},
    "2-scene": {
        "Both leaders now have an entry 3": "r1 appends entry 3.* r2 appends entry 3",
        "steps down, and truncates its entry": "healed .* r2 steps down.* r2 removes entry 3",
        "the outcome is unknown": "PUT k lost and never learns the outcome",
    },
    "2-mistake": {"its commit index before their logs": "r2 learns that entry 4 is committed, but its log ends at"},
    "3-scene": {
        "the client have to wait": "PUT k new and never learns the outcome .* r0 appends entry 3, PUT k new",
        "has indeed lost the entry": "r1 loses power.* r1 starts; its disk holds term 1[^|]* a log up to entry 2 ",
    },
    "3-mistake": {
        "the client gets its response": "PUT k new → found .* r1 loses power",
        "the next leader does not have the entry": "is the leader of term 2.* does not have the committed entry 3",
    },
    "4-scene": {
        "the client gets its response": "r2 commits entry 3.* PUT k new → found .* r2 loses power",
        "refuses a candidate": "r1 would not vote for r0 in term 2: its own log is more up-to-date.* GET k → new",
    },
    "4-mistake": {
        "both others replace the write": "r0 is the leader of term 2(?=.* r1 removes entry 3)(?=.* r2 removes entry 3)",
        "The committed write is lost": "PUT k new, was committed.* received its response.* No replica has it now",
    },
    "5-scene": {
        "its own entry 2 in term 2": "r1 is the leader of term 2.* r1 appends entry 2.* r1 loses power",
        "re-elected in term 3": "r2 is the leader of term 3.* r2 does not commit entry 2, although 2 of 3",
        "overwrite the other one": "r1 is the leader of term 4.* r0 removes entry 2",
    },
    "5-mistake": {"commits it by counting": "r2 commits entry 2[^|]* ALTHOUGH entry 2 is from term 1"},
    "6-scene": {"the client fails over": r"r1 is the leader of term 2.* r2 steps down.* GET k → old \(from r1"},
    "6-mistake": {"never gets a response": "GET k and never learns the outcome (?!.* steps down)"},
    "7-scene": {"addressed to the lost member": "r1 votes for r0.* r1 has its disk replaced.* r1 ignores RequestVote"},
    "7-mistake": {"votes twice in term 2": "r1 votes for r0 in term 2 .* r1 votes for r2 in term 2"},
    "8-scene": {"once that is committed": "does not serve a read yet.* r1 commits entries 3 to 4.* GET k → new"},
    "8-mistake": {"responds immediately, with a stale value": "PUT k new → (?!.* does not serve).* GET k → old"},
    "9-scene": {"the read is never served": "PUT k new → .* GET k and never learns.* r2 does not serve a read"},
    "9-mistake": {"accepts the replies to an earlier heartbeat": r"PUT k new → .* GET k → old \(from r2"},
    "10-scene": {"reject the duplicate": "entry 6, PUT k first.* does not execute entry 6.* GET k → second"},
    "10-mistake": {"they execute it": "entry 6, PUT k first(?!.* does not execute).* GET k → first"},
}
"""For each page: quotations from its stop, and a pattern for the events that each one describes."""


def check_claims(directory, kind):
    """Check the pages of one kind against the text of their stops."""
    for number, stop in enumerate(stops(), 1):
        page = (directory / f"{number}-{kind}.html").read_text()
        data = json.loads(re.findall('id="trace">(.*?)</script>', page)[0])
        lanes = [*(name for name, _ in data["lanes"]), ""]
        lines = [f"{lanes[lane]} {data['texts'][text]}" for _, lane, _, text, source in data["events"] if source < 0]
        events = " | ".join(lines + (data["violation"]["reasons"] if kind == "mistake" else []))
        for quotation, pattern in CLAIMS[f"{number}-{kind}"].items():
            assert quotation in " ".join(f"{stop.text} {stop.question} {stop.answer}".split())
            assert re.search(pattern, events), f"{number}-{kind}.html does not show: {quotation}"


@pytest.fixture(scope="module")
def tour(tmp_path_factory):
    """A directory with the index, and the page of the correct run of Figure 8."""
    directory = tmp_path_factory.mktemp("tour")
    stop = stops()[FIGURE_8]
    del stop.runs[1:]
    write_tour(directory, [stop])
    return directory


def test_the_index_has_the_tour_text_and_links_to_its_pages(tour):
    index = (tour / "index.html").read_text()
    assert "<h2>5. Figure 8 (5.4.2)</h2>" in index and "<summary>Is entry 2 committed now?</summary>" in index
    assert '<a href="5-scene.html">' in index
    assert sorted(each.name for each in tour.iterdir()) == ["5-scene.html", "index.html"]


def test_each_stop_pairs_a_scene_with_the_mutation_it_exposes():
    found = [[dict(word.split("=", 1) for word in run if "=" in word) for run in stop.runs] for stop in stops()]
    assert len(found) == 10
    for rule, without in found:
        assert name_of(LESSONS[without["mistake"]].shown_by) == rule["scene"]


def test_a_file_is_rejected_as_the_output_directory(tmp_path, capsys):
    (tmp_path / "tour").write_text("")
    with pytest.raises(SystemExit):
        main([str(tmp_path / "tour")])
    assert "tour is a file, not a directory" in capsys.readouterr().err


def test_the_scenes_show_what_the_text_claims(tmp_path):
    write_tour(tmp_path, [attrs.evolve(stop, runs=stop.runs[:1]) for stop in stops()])
    check_claims(tmp_path, "scene")


def test_all_pages_are_written_and_the_mutations_show_what_the_text_claims(tmp_path):
    assert main([str(tmp_path)]) == 0
    assert len(list(tmp_path.iterdir())) == 21
    check_claims(tmp_path, "mistake")


def test_the_page_of_figure_8_says_why_entry_2_is_not_committed(tour):
    """`MADKV_PICTURES=DIR` saves screenshots."""
    url = f"file://{tour}/index.html"
    with Browser() as browser:
        browser.open(url)
        browser.wait_for(f"location.href === '{url}' && !!document.querySelector('a')", START_SECONDS_MAX)
        browser.value("document.querySelector('a').click()")
        browser.wait_for("!!document.querySelector('#moment h2')", START_SECONDS_MAX)
        # The page writes its own position into the URL after a delay, which may end just before the event arrives.
        change = "location.hash = '#t=3.06'; history.replaceState(null, '', '#t=0')"
        browser.value(f"new Promise((done) => {{ addEventListener('hashchange', () => done()); {change} }})")
        for name, width in WIDTHS.items():
            browser.look(width, 844, "light")
            browser.wait_for(f"innerWidth === {width} && page.width === scroller.clientWidth", START_SECONDS_MAX)
            panel = browser.value("document.getElementById('moment').innerText")
            assert "r2 does not commit entry 2, although 2 of 3 voters (r0, r2) have it on disk" in panel
            assert panel.count("PUT k new") == 3, "in two logs, and in the pending call"
            assert browser.value(OVERFLOWING) == 0
            if directory := os.environ.get("MADKV_PICTURES"):
                browser.picture(Path(directory) / f"trace-{name}.png")
        assert browser.errors == []
