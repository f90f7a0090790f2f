"""Operates the laboratory's page in a browser."""

import json
import os
from pathlib import Path

from tests.monitor.browser import START_SECONDS_MAX, Browser

LAPTOP = 1366, 650
"""The viewport of a browser on a 1366 x 768 screen."""
PHONE = 390, 700
KEY_CODES = {
    "Tab": 9,
    "Enter": 13,
    " ": 32,
    "End": 35,
    "Home": 36,
    "ArrowLeft": 37,
    "ArrowRight": 39,
    "ArrowDown": 40,
    "n": 78,
    "u": 85,
}
IS_VISIBLE = """(target) => {
    const { left, top, bottom } = target.getBoundingClientRect();
    return [top + 2, bottom - 2].every((y) => target.contains(document.elementFromPoint(left + 8, y)));
}"""
"""Whether an element's full height is in the viewport, neither clipped nor covered."""
FINAL_STATES = {
    "split-vote": lambda replicas: [each["term"] for each in replicas if each["role"] == "leader"] == [2],
    "lost-entry": lambda replicas: replicas[0]["log"][1][:2] == [2, 2],
    "stale-leader": lambda replicas: (replicas[0]["role"], replicas[0]["pairs"]) == ("follower", [["x", "1"]]),
    "figure-8": lambda replicas: [each["log"][1][1] for each in replicas] == [1, 1, 2, 2, 2],
    "figure-8-e": lambda replicas: [each["log"][1][1] for each in replicas] == [1, 1, 1, 1, 1],
    "snapshot": lambda replicas: replicas[2]["first"] > 2 and replicas[2]["pairs"] == [["x", "7"]],
    "membership": lambda replicas: [each["pairs"] for each in replicas if each["role"] == "leader"] == [[["x", "1"]]],
}


def css(selector):
    return f"document.querySelector({json.dumps(selector)})"


def named(name):
    """Return an expression for the replica or the visible button with this name."""
    text = "(each.querySelector('text') ?? each).textContent"
    return f"[...document.querySelectorAll('.node, button:not([hidden])')].find((each) => {text} === '{name}')"


class Page(Browser):
    """A browser showing the laboratory's page. Each input method waits until the page has processed the event."""

    def wait(self, expression):
        self.wait_for(expression, START_SECONDS_MAX)

    def wait_until_idle(self):
        self.wait("page.isRunning || !document.querySelector('[aria-busy=true]')")

    def wait_for_next_load(self, navigate):
        self.value("window.isStale = true")
        navigate()
        self.wait("!window.isStale && !!document.querySelector('.node') && !document.querySelector('[aria-busy=true]')")

    def reload(self):
        self.wait_for_next_load(lambda: self.call("Page.reload"))

    def load_afresh(self, url):
        """Load the page as in a new tab, which has kept no session."""
        self.open("about:blank")
        self.wait("location.href === 'about:blank'")
        script = self.call("Page.addScriptToEvaluateOnNewDocument", source="sessionStorage.clear()")
        self.wait_for_next_load(lambda: self.open(url))
        self.call("Page.removeScriptToEvaluateOnNewDocument", **script)

    def follow(self, fragment):
        """Change the end of the laboratory's address. Return the notice."""
        assert self.value("location.hash.slice(1)") != fragment.removeprefix("#"), "a browser would do nothing"
        change = f"location.hash = {json.dumps(fragment)}"
        self.value(f"new Promise((done) => {{ addEventListener('hashchange', () => done()); {change} }})")
        self.wait_until_idle()
        return self.value("element('notice').textContent")

    def open_file(self, path):
        """Choose a file as after a click on Open. Return the notice."""
        self.value("window.isChosen = false; element('file').addEventListener('change', () => (isChosen = true))")
        file_input = self.call("Runtime.evaluate", expression="element('file')")["result"]["objectId"]
        self.call("DOM.setFileInputFiles", objectId=file_input, files=[str(path)])
        self.wait("isChosen")
        self.wait_until_idle()
        return self.value("element('notice').textContent")

    def click_on(self, *names):
        for name in names:
            self.click(named(name))

    def click(self, target):
        self.value(f"{target}.scrollIntoView({{ block: 'nearest' }})")
        box = self.value(f"{target}.getBoundingClientRect().toJSON()")
        x, y = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)
        self.wait_until_idle()

    def press(self, key):
        text = {"Enter": "\r"}.get(key, key if len(key) == 1 else "")
        for kind in ("keyDown", "keyUp"):
            self.call("Input.dispatchKeyEvent", type=kind, key=key, text=text, windowsVirtualKeyCode=KEY_CODES[key])
        self.wait_until_idle()

    def tab_to(self, target):
        for _ in range(80):
            self.press("Tab")
            if self.value(f"document.activeElement === {target}"):
                return
        raise AssertionError(f"Tab does not reach {target}")

    def choose(self, setup):
        self.value(f"element('setup').value = '{setup}'; element('setup').dispatchEvent(new Event('change'))")
        self.wait_until_idle()

    def go_to(self, at_ms):
        self.value(f"goTo({at_ms})")
        self.wait(f"page.state.now === {at_ms}")

    def text(self, selector):
        return self.value(f"{css(selector)}.innerText")

    def is_visible(self, target):
        return self.value(f"({IS_VISIBLE})({target})")

    @property
    def moment(self):
        """The session, and its state at the time that is shown."""
        return self.value("[page.session, page.state]")

    @property
    def now(self):
        return self.value("page.state.now")

    @property
    def requests(self):
        return self.value("page.state.calls.length")

    def keep_pictures(self, name):
        if directory := os.environ.get("MADKV_PICTURES"):
            for size in (PHONE, LAPTOP):
                for scheme in ("dark", "light"):
                    self.look(*size, scheme)
                    self.value("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")
                    self.picture(Path(directory) / f"lab-{name}-{size[0]}-{scheme}.png")
