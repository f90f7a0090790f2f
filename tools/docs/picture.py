"""Take the README's picture of the laboratory. With the same Chromium and fonts, every run writes the same bytes."""

import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from tools.common.browser import START_SECONDS_MAX, Browser
from tools.common.entry_point import run_tool
from tools.common.options import Parser

ROOT = Path(__file__).resolve().parents[2]
SIZE = 1366, 640
SCENE = """(async () => {
    await page.queue;
    await beginSetup("figure-8");
    select({ replica: 1 });
    await Promise.all(document.getAnimations().map((each) => each.finished));
})()"""
"""Opens a scenario, whose seed is fixed, and selects its leader so that the actions are shown."""


def main(argv: Sequence[str] | None = None) -> int:
    parser = Parser(prog="./justw docs::picture", description=__doc__)
    parser.add_argument("file", type=Path, nargs="?", default=ROOT / "docs/lab.png", help="the PNG file to write")
    path = parser.parse_args(argv).file
    command = [sys.executable, "-m", "tools.lab", "open=no"]
    with Browser() as browser, subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as lab:
        try:
            assert lab.stdout is not None
            url = re.search(r"http://\S+", lab.stdout.readline())
            if url is None:
                return 1  # the laboratory has printed the reason
            browser.look(*SIZE, "light")
            browser.open(url[0])
            browser.wait_for("!!document.querySelector('.node')", START_SECONDS_MAX)
            browser.value(SCENE)
            browser.picture(path)
        finally:
            lab.terminate()
    with Image.open(path) as image:  # a palette makes the file much smaller
        reduced = image.quantize(256, Image.Quantize.FASTOCTREE)
    reduced.save(path, optimize=True)
    print(f"wrote {path}")
    return 0


if __name__ == "__main__":
    run_tool("madkv docs::picture", main)
