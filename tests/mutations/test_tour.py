"""The tour's pages, and their layout in a real browser if one is installed."""

import os
from pathlib import Path

import pytest

from tests.monitor.browser import START_SECONDS_MAX, Browser
from tools.mutations.lessons import LESSONS
from tools.mutations.replay import name_of
from tools.mutations.tour import main, stops, write_tour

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


@pytest.mark.full
def test_all_pages_are_written(tmp_path):
    assert main([str(tmp_path)]) == 0
    assert len(list(tmp_path.iterdir())) == 21


@pytest.mark.ci
def test_the_page_of_figure_8_says_why_entry_2_is_not_committed(tour):
    """`MADKV_PICTURES=DIR` saves screenshots."""
    url = f"file://{tour}/index.html"
    with Browser() as browser:
        browser.open(url)
        browser.wait_for(f"location.href === '{url}' && !!document.querySelector('a')", START_SECONDS_MAX)
        browser.value("document.querySelector('a').click()")
        browser.wait_for("!!document.querySelector('#moment h2')", START_SECONDS_MAX)
        browser.value("location.hash = '#t=3.06'")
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
