"""Checks the finished site: every link and anchor leads somewhere, and nothing is loaded from another host."""

import re
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

STYLE_URL = re.compile(r"""(?:url\(|@import\s+(?=["']))\s*["']?([^"')]+)""")


class _References(HTMLParser):
    """The anchors of a page or style sheet, the links that a reader can follow, and the files that it loads."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.loads: set[str] = set()
        text = path.read_text(encoding="utf-8")
        if path.suffix == ".css":
            self.loads.update(STYLE_URL.findall(text))
        else:
            self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src"):
                (self.links if tag == "a" else self.loads).add(value)


def faults_of(site: Path) -> Iterator[str]:
    """Yield a line for each faulty reference."""
    site = site.resolve()
    files = {path: _References(path) for path in sorted(site.rglob("*")) if path.suffix in (".html", ".css")}
    for path, references in files.items():
        for reference in sorted(references.links | references.loads):
            url = urlsplit(reference)
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if target.is_dir():
                target /= "index.html"
            if url.scheme or url.netloc:
                is_loaded = reference in references.loads and url.scheme != "data"
                fault = "is loaded from another host" if is_loaded else None
            elif url.path.startswith("/") or not target.is_relative_to(site):
                fault = "leaves the site's directory"
            elif not target.exists():
                fault = "does not exist"
            elif url.fragment and target in files and unquote(url.fragment) not in files[target].anchors:
                fault = "has no such anchor"
            else:
                fault = None
            if fault:
                yield f"{path.relative_to(site)}: {reference} {fault}"
