"""Drives headless Chromium, if installed, with the DevTools protocol over a pipe. Needs no extra package.

`python -m tests.monitor.browser URL FILE.png [width] [light|dark]` takes a screenshot, and prints the load time and the
frame times while scrolling.
"""

import base64
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Self

from tests.needs import CHROMIUM, find_program, need

FLAGS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage"),
)
POLL_SECONDS = 0.02
START_SECONDS_MAX = 60.0
LEFT = {
    "Inspected target navigated or closed",
    "Execution context was destroyed.",
    "Cannot find default execution context",
}


class PageLeft(Exception):
    """The browser has navigated away, and the new page has not loaded yet."""


class Browser:
    """A browser with a single page. Use it as a context manager."""

    def __init__(self) -> None:
        need("chromium")
        self._home = tempfile.TemporaryDirectory(prefix="madkv-browser-", ignore_cleanup_errors=True)
        to_read, self._to = os.pipe()
        self._from, to_write = os.pipe()
        self._rest = b""
        self._number = 0
        self._session: str | None = None
        # Chromium reads from descriptor 3 and writes to descriptor 4.
        shell = f'exec "$0" "$@" 3<&{to_read} 4>&{to_write}'
        program = find_program(*CHROMIUM)
        command = [program, *FLAGS, "--remote-debugging-pipe", f"--user-data-dir={self._home.name}", "about:blank"]
        self._process = subprocess.Popen(
            ["/bin/bash", "-c", shell, *command],
            pass_fds=(to_read, to_write),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(to_read)
        os.close(to_write)

    def __enter__(self) -> Self:
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        self.errors: list[str] = []
        """Errors reported by pages: exceptions and content security policy violations."""
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        for each in (self._to, self._from):
            os.close(each)
        self._home.cleanup()

    def call(self, method: str, **arguments: Any) -> Any:
        """Send a DevTools command and return its result."""
        self._number += 1
        message = {"id": self._number, "method": method, "params": arguments}
        if self._session is not None:
            message["sessionId"] = self._session
        os.write(self._to, json.dumps(message).encode() + b"\0")
        while True:
            answer = self._next()
            if answer.get("id") == self._number:
                if answer.get("error", {}).get("message") in LEFT:
                    raise PageLeft
                assert "error" not in answer, f"{method}: {answer['error']}"
                return answer["result"]

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._rest:
            piece = os.read(self._from, 1 << 20)
            assert piece, "the browser exited"
            self._rest += piece
        text, _, self._rest = self._rest.partition(b"\0")
        message: dict[str, Any] = json.loads(text)
        found = message.get("params", {})
        if message.get("method") == "Runtime.exceptionThrown":
            self.errors.append(found["exceptionDetails"].get("exception", {}).get("description", "an exception"))
        elif message.get("method") == "Log.entryAdded" and found["entry"]["level"] == "error":
            self.errors.append(f"{found['entry']['text']} {found['entry'].get('url', '')}")
        return message

    def look(self, width: int, height: int, scheme: str) -> None:
        """Set the viewport size in CSS pixels, and the colour scheme (`light` or `dark`)."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def open(self, url: str) -> None:
        """Navigate to a page."""
        self.call("Page.navigate", url=url)

    def value(self, expression: str) -> Any:
        """Evaluate an expression on the page."""
        found = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    def wait_for(self, expression: str, seconds: float) -> float:
        """Wait until an expression is true on this page or the next. Return the elapsed seconds."""
        began = time.monotonic()
        while not self._holds(expression):
            assert time.monotonic() - began < seconds, f"not within {seconds} s: {expression}\n{self.value(TEXT)}"
            time.sleep(POLL_SECONDS)  # poll interval
        return time.monotonic() - began

    def _holds(self, expression: str) -> bool:
        try:
            return bool(self.value(expression))
        except PageLeft:
            return False

    def picture(self, path: Path) -> None:
        """Save a full-page screenshot as PNG."""
        found = self.call("Page.captureScreenshot", format="png", captureBeyondViewport=True)
        path.write_bytes(base64.b64decode(found["data"]))


SHOWS_RATES = "[...document.querySelectorAll('[data-is=reads]')].some((each) => each.textContent !== '–')"
"""True once the status page shows rates."""
TEXT = "document.body ? document.body.innerText : ''"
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
