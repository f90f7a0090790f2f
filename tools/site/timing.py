"""Measure the time to the laboratory's first picture in a built site, on loopback, with an empty browser cache."""

import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import psutil

from tools.common.browser import Browser
from tools.common.entry_point import run_tool
from tools.common.options import Parser

RUNS = 5
SECONDS_MAX = 300


class QuietHandler(SimpleHTTPRequestHandler):
    """Serves files without logging."""

    def log_message(self, *_: Any) -> None:
        pass

    def handle(self) -> None:
        with suppress(ConnectionError):  # the browser has left the page
            super().handle()


@contextmanager
def serving(site: Path, handler: type[QuietHandler] = QuietHandler) -> Iterator[str]:
    """Serve a directory on loopback, and yield its URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(handler, directory=str(site))) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def _browser_cpu_seconds() -> float:
    total = 0.0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])  # with that of its children that have exited
    return total


def first_picture(url: str) -> tuple[float, float]:
    """Open Figure 8 in a new browser. Return the seconds until the replicas are drawn: elapsed, and of CPU."""
    with Browser() as browser:
        browser.look(1366, 768, "light")
        began, cpu_before = time.monotonic(), _browser_cpu_seconds()
        browser.open(f"{url}lab/#figure-8")
        browser.wait_for("!!document.querySelector('.node')", SECONDS_MAX)
        browser.value("new Promise(requestAnimationFrame)")
        return time.monotonic() - began, _browser_cpu_seconds() - cpu_before


def main(argv: Sequence[str] | None = None) -> None:
    """Print the time of each run, and the median."""
    parser = Parser(prog="./justw docs::timing", description=__doc__)
    parser.add_argument("directory", type=Path, nargs="?", default=Path("site"), help="default: %(default)s")
    site = parser.parse_args(argv).directory
    if not (site / "lab/index.html").exists():
        parser.error(f"{site} has no laboratory; ./justw docs::site builds it")
    elapsed = []
    with serving(site) as url:
        for _ in range(RUNS):
            seconds, cpu_seconds = first_picture(url)
            elapsed.append(seconds)
            print(f"{seconds:.1f} s, with {cpu_seconds:.1f} s of CPU in all of Chromium's processes", flush=True)
    print(f"first picture after {statistics.median(elapsed):.1f} s (median)")


if __name__ == "__main__":
    run_tool("madkv docs::timing", main)
