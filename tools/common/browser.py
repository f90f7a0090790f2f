"""Drives headless Chromium with the DevTools protocol over a pipe. Needs no extra package."""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Self

FLAGS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage"),
)
POLL_SECONDS = 0.02
START_SECONDS_MAX = 60.0
TEXT = "document.body ? document.body.innerText : ''"
LEFT = {
    "Inspected target navigated or closed",
    "Execution context was destroyed.",
    "Cannot find default execution context",
}


class PageLeft(Exception):
    """The browser has navigated away, and the new page has not loaded yet."""


def find_chromium() -> str | None:
    """Return the path of Chromium, if it is installed."""
    return shutil.which("chromium") or shutil.which("chromium-browser")


class Browser:
    """A browser with a single page. Use it as a context manager."""

    def __init__(self) -> None:
        program = find_chromium()
        if program is None:
            raise FileNotFoundError("Chromium is not installed; on Debian, install chromium")
        self._home = tempfile.TemporaryDirectory(prefix="madkv-browser-", ignore_cleanup_errors=True)
        to_read, self._to = os.pipe()
        self._from, to_write = os.pipe()
        self._rest = b""
        self._number = 0
        self._session: str | None = None
        # Chromium reads from descriptor 3 and writes to descriptor 4.
        shell = f'exec "$0" "$@" 3<&{to_read} 4>&{to_write}'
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

    def send(self, method: str, session: str | None, **arguments: Any) -> int:
        """Send a DevTools command to a page or a worker, without waiting for its result. Return its number."""
        self._number += 1
        message = {"id": self._number, "method": method, "params": arguments}
        if session is not None:
            message["sessionId"] = session
        unsent = json.dumps(message).encode() + b"\0"
        while unsent:
            unsent = unsent[os.write(self._to, unsent) :]
        return self._number

    def call(self, method: str, **arguments: Any) -> Any:
        """Send a DevTools command and return its result."""
        number = self.send(method, self._session, **arguments)
        while True:
            answer = self._next()
            if answer.get("id") == number:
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
        if "method" in message:
            self.on_event(message["method"], message.get("params", {}))
        return message

    def on_event(self, method: str, found: dict[str, Any]) -> None:
        """Handle a DevTools event. Events are read only while a command waits for its result."""
        if method == "Runtime.exceptionThrown":
            self.errors.append(found["exceptionDetails"].get("exception", {}).get("description", "an exception"))
        elif method == "Log.entryAdded" and found["entry"]["level"] == "error":
            self.errors.append(f"{found['entry']['text']} {found['entry'].get('url', '')}")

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
