"""The browser for tests, which are skipped without Chromium.

`python -m tests.monitor.browser URL FILE.png [width] [light|dark]` takes a screenshot, and prints the load time and the
frame times while scrolling.
"""

import sys
from pathlib import Path

from tests.needs import need
from tools.common import browser
from tools.common.browser import START_SECONDS_MAX


class Browser(browser.Browser):
    def __init__(self) -> None:
        need("chromium")
        super().__init__()


SHOWS_RATES = "[...document.querySelectorAll('[data-is=reads]')].some((each) => each.textContent !== '–')"
"""True once the status page shows rates."""
LOADED = "performance.getEntriesByType('navigation')[0].loadEventEnd"
SCROLL = """
new Promise((done) => {
    const all = [document.scrollingElement, ...document.querySelectorAll("*")];
    const longest = all.reduce((a, b) => (b.scrollHeight - b.clientHeight > a.scrollHeight - a.clientHeight ? b : a));
    const step = (longest.scrollHeight - longest.clientHeight) / 120, frames = [];
    let last = performance.now();
    const next = (now) => {
        frames.push(now - last);
        last = now;
        longest.scrollTop += step;
        frames.length < 121 ? requestAnimationFrame(next) : done(frames.slice(1).sort((a, b) => a - b));
    };
    requestAnimationFrame(next);
})
"""
"""Scrolls the longest element from top to bottom, and returns the frame times in ms, sorted ascending."""


def main(url: str, path: str, width: str = "1280", scheme: str = "light") -> None:
    with Browser() as browser:
        browser.look(int(width), 900 if int(width) > 600 else 1600, scheme)
        browser.open(url)
        browser.wait_for(f"location.href !== 'about:blank' && {LOADED} > 0", START_SECONDS_MAX)
        print(f"loaded in {browser.value(LOADED):.0f} ms")
        if browser.value("!!document.querySelector('[data-is=reads]')"):
            browser.wait_for(SHOWS_RATES, START_SECONDS_MAX)
        browser.picture(Path(path))
        frames = browser.value(SCROLL)
        print(f"scrolled from top to end: {frames[60]:.0f} ms between frames (median), {frames[-1]:.0f} ms at most")


if __name__ == "__main__":
    main(*sys.argv[1:])
