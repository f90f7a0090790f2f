"""Builds the manual with MkDocs.

The site mirrors the repository, so relative links stay as they are. It holds README.md and everything that can be
reached from there by links; a source file or a directory becomes a page too. docs/README.md provides the navigation.
"""

import os
import posixpath
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from mkdocs.commands.build import build
from mkdocs.config import load_config
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import Abort
from mkdocs.plugins import BasePlugin
from mkdocs.structure.files import File, Files

from tools.site.commonmark import for_mkdocs, links_of

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
ICON = ROOT / "madkv/monitor/page/icon.svg"
INDEX = "docs/README.md"
PICTURES = (".png", ".svg", ".jpg", ".gif", ".webp")
ENTRY = re.compile(r"^## (?P<group>.+)|^[*-] \[(?P<title>[^]]+)\]\((?P<target>[^)]+)\)", re.MULTILINE)


class BadSite(Exception):
    """The site cannot be built. The message says why."""


class _Listing(File):
    """A page that shows a source file or a directory. It keeps their name, so that MkDocs resolves links to them."""

    def is_documentation_page(self) -> bool:
        return True


def navigation(index: str) -> list[dict[str, Any]]:
    """Return a section for each `## Group` of the index, with the pages whose links begin its list items."""
    groups: dict[str, list[dict[str, str]]] = {}
    pages: list[dict[str, str]] = []
    for entry in ENTRY.finditer(index):
        if entry["group"]:
            pages = groups[entry["group"]] = []
        elif "#" not in entry["target"]:
            pages.append({entry["title"].replace("`", ""): posixpath.normpath(f"docs/{entry['target']}")})
    return [{group: pages} for group, pages in groups.items() if pages]


def sources(root: Path) -> dict[str, str | bytes]:
    """Return the Markdown of every page and the bytes of every picture, by their path in the repository."""
    found: dict[str, str | bytes] = {}
    waiting = ["README.md", INDEX]
    while waiting:
        name = waiting.pop()
        path = root / name
        if name in found or name.startswith(("..", "/")) or not path.exists():
            continue  # MkDocs reports a link that leads nowhere, with the page that has it
        if path.suffix in PICTURES:
            found[name] = path.read_bytes()
            continue
        text = found[name] = path.read_text(encoding="utf-8") if path.suffix == ".md" else _listing(name, path)
        for link in map(urlsplit, links_of(text)):
            if link.path and not link.scheme and not link.netloc:
                waiting.append(posixpath.normpath(posixpath.join(posixpath.dirname(name), unquote(link.path))))
    return found


def _listing(name: str, path: Path) -> str:
    head = f"---\nsearch: {{exclude: true}}\nhide: [toc]\n---\n\n# `{name}`\n\n"
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if not each.name.startswith((".", "__pycache__")))
        return head + "".join(f"* [`{each}`]({path.name}/{each})\n" for each in names)
    return f"{head}``````{path.suffix[1:] or 'text'}\n{path.read_text(encoding='utf-8')}\n``````\n"


class _Repository(BasePlugin):
    """Gives MkDocs the pages, which it would otherwise expect in a single directory."""

    def __init__(self, contents: dict[str, str | bytes]) -> None:
        self._contents = contents

    def on_files(self, files: Files, /, *, config: MkDocsConfig) -> Files:
        for name, content in self._contents.items():
            if isinstance(content, bytes):
                file = File.generated(config, name, content=content)
            elif name.endswith(".md"):
                file = File.generated(config, name, content=for_mkdocs(content))
            else:
                file = _Listing.generated(config, name, content=content)
                file.dest_uri = f"{name}.html"
            files.append(file)
        for file in list(files):  # the theme's source maps, and its search in other languages
            if file.src_uri.endswith(".map") or "/lunr/" in file.src_uri:
                files.remove(file)
        return files


def write_manual(
    site: Path, root: Path = ROOT, extend: Callable[[dict[str, Any], list[dict[str, Any]]], None] | None = None
) -> None:
    """Replace the contents of `site` with the manual. `extend` may change the pages and the navigation first."""
    contents = sources(root)
    groups = navigation(str(contents[INDEX]))
    listed = {INDEX, *(posixpath.normpath(f"docs/{urlsplit(link).path}") for link in links_of(str(contents[INDEX])))}
    if missing := sorted({f"docs/{page.name}" for page in root.glob("docs/*.md")} - listed):
        raise BadSite(f"{INDEX} does not list {', '.join(missing)}")
    nav: list[dict[str, Any]] = [{"Home": [{"Overview": "README.md"}, {"All pages": INDEX}]}, *groups]
    if extend:
        extend(contents, nav)
    os.environ["NO_MKDOCS_2_WARNING"] = "1"  # the theme's notice about a version that setup.py excludes
    config = load_config(str(HERE / "mkdocs.yml"), site_dir=str(site), nav=nav)
    config.plugins["repository"] = _Repository(contents | {"assets/icon.svg": ICON.read_bytes()})
    config.plugins.on_startup(command="build", dirty=False)
    try:
        build(config)
    except Abort:
        raise BadSite("the manual has the broken links that are listed above") from None
    finally:
        config.plugins.on_shutdown()
    (site / "404.html").unlink()  # its links are absolute, so they would break under a path prefix
