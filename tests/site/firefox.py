"""Drives headless Firefox with WebDriver BiDi, which it serves on a WebSocket. Needs no driver and no extra package."""

import base64
import json
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from tests.needs import find_program, need
from tests.processes import Process
from tests.waiting import wait_until

SECONDS_MAX = 300
CONTROL = "\ue009"
"""WebDriver's code for the key."""
FINAL_FRAME, TEXT_FRAME, MASKED = 0x80, 0x01, 0x80
MASK = b"mask"
LENGTH_IN_2_BYTES, LENGTH_IN_8_BYTES = 126, 127


class WebSocket:
    """As much of an RFC 6455 client as Firefox needs: it sends each message as one text frame, and never pings."""

    def __init__(self, stream: BinaryIO, address: str, path: str) -> None:
        self._stream = stream
        key = base64.b64encode(os.urandom(16)).decode()
        self._write(
            f"GET {path} HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n\r\n".encode()
        )
        status = stream.readline()
        assert b" 101 " in status, status
        while stream.readline().strip():
            pass

    def _write(self, content: bytes) -> None:
        self._stream.write(content)
        self._stream.flush()

    def send(self, message: object) -> None:
        text = json.dumps(message).encode()
        if len(text) < LENGTH_IN_2_BYTES:
            length = struct.pack("!B", MASKED | len(text))
        else:
            length = struct.pack("!BH", MASKED | LENGTH_IN_2_BYTES, len(text))
        masked = bytes(byte ^ MASK[at % 4] for at, byte in enumerate(text))
        self._write(bytes([FINAL_FRAME | TEXT_FRAME]) + length + MASK + masked)

    def receive(self) -> Any:
        head = self._stream.read(2)
        assert head and head[0] == FINAL_FRAME | TEXT_FRAME, f"Firefox closed the connection: {head!r}"
        length = head[1]
        if length >= LENGTH_IN_2_BYTES:
            length = int.from_bytes(self._stream.read(8 if length == LENGTH_IN_8_BYTES else 2))
        return json.loads(self._stream.read(length))


class Firefox:
    """One tab of a running Firefox. A `target` is a JavaScript expression for an element."""

    def __init__(self, connection: WebSocket, downloads: Path) -> None:
        self._connection = connection
        self._number = 0
        self.downloads = downloads
        self.errors: list[str] = []
        """The exceptions and error messages of all pages."""
        self.call("session.new", capabilities={})
        self.call("session.subscribe", events=["log.entryAdded"])
        self._tab = ""

    def call(self, method: str, **arguments: Any) -> Any:
        """Send a BiDi command and return its result."""
        self._number += 1
        self._connection.send({"id": self._number, "method": method, "params": arguments})
        while (message := self._connection.receive()).get("id") != self._number:
            if message["method"] == "log.entryAdded" and message["params"]["level"] == "error":
                self.errors.append(message["params"]["text"])
        assert message["type"] == "success", f"{method}: {message}"
        return message["result"]

    def open_in_new_tab(self, url: str) -> None:
        """Load a page in a tab that shares no session storage with the previous one, and close that."""
        previous = self._tab
        self._tab = self.call("browsingContext.create", type="tab")["context"]
        if previous:
            self.call("browsingContext.close", context=previous)
        self.call("browsingContext.navigate", context=self._tab, url=url, wait="complete")

    def reload(self) -> None:
        self.call("browsingContext.reload", context=self._tab, wait="complete")

    def _evaluate(self, expression: str) -> Any:
        found = self.call("script.evaluate", expression=expression, target={"context": self._tab}, awaitPromise=True)
        assert found["type"] == "success", f"{expression}: {found['exceptionDetails']['text']}"
        return found["result"]

    def value(self, expression: str) -> Any:
        return json.loads(self._evaluate(f"JSON.stringify(({expression}) ?? null)")["value"])

    def wait(self, expression: str) -> None:
        wait_until(
            lambda: self.value(f"Boolean({expression})"),
            lambda: f"{expression}\n{self.value('document.body.innerText')}\n{self.errors}",
            seconds=SECONDS_MAX,
        )

    def _element(self, target: str) -> dict[str, str]:
        return {"sharedId": self._evaluate(target)["sharedId"]}

    def _perform(self, device: str, actions: list[dict[str, Any]]) -> None:
        source = {"type": device, "id": device, "actions": actions}
        self.call("input.performActions", context=self._tab, actions=[source])

    def click(self, target: str) -> None:
        self.value(f"{target}.scrollIntoView({{ block: 'nearest' }})")
        move = {"type": "pointerMove", "x": 0, "y": 0, "origin": {"type": "element", "element": self._element(target)}}
        self._perform("pointer", [move, {"type": "pointerDown", "button": 0}, {"type": "pointerUp", "button": 0}])

    def press(self, *keys: str) -> None:
        """Press these keys together."""
        self._perform("key", [{"type": kind, "value": key} for kind in ("keyDown", "keyUp") for key in keys])

    def choose_file(self, target: str, path: Path) -> None:
        self.call("input.setFiles", context=self._tab, element=self._element(target), files=[str(path)])

    def downloaded(self, name: str) -> Path:
        """Wait for a download. Firefox creates an empty file first, and replaces it when the download is complete."""
        path = self.downloads / name
        wait_until(lambda: path.exists() and path.stat().st_size, lambda: f"no download {name}", seconds=SECONDS_MAX)
        return path

    def picture(self, path: Path) -> None:
        """Save a screenshot as PNG."""
        path.write_bytes(base64.b64decode(self.call("browsingContext.captureScreenshot", context=self._tab)["data"]))


@contextmanager
def running_firefox(home: Path) -> Iterator[Firefox]:
    """Run Firefox with its profile and its downloads in an empty directory."""
    need("firefox")
    preferences = {
        "browser.download.folderList": 2,  # the directory below
        "browser.download.dir": str(home),
        # Firefox's background services then reach no other host.
        "network.dns.disabled": True,
        "network.proxy.type": 0,
    }
    lines = [f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in preferences.items()]
    (home / "user.js").write_text("".join(lines))
    program = find_program("firefox-esr", "firefox")
    options = ["--headless", "--no-remote", "--profile", str(home), "--remote-debugging-port", "0"]
    with Process(["env", f"HOME={home}", program, *options]) as process:
        host, port = process.wait_for(r"BiDi listening on ws://([\d.]+):(\d+)").groups()
        with (
            socket.create_connection((host, int(port)), SECONDS_MAX) as connection,
            connection.makefile("rwb") as stream,
        ):
            yield Firefox(WebSocket(stream, f"{host}:{port}", "/session"), home)
