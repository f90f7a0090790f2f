"""The manual's part of the site, built from small checkouts: navigation, Markdown, and the checks of links."""

import pytest

from tests.site.pages import blocks_of, blocks_of_markdown
from tools.site.__main__ import MARK, main, replace
from tools.site.links import faults_of
from tools.site.manual import BadSite, Manual, navigation

pytestmark = pytest.mark.slow

INDEX = """# Manual

See the [quick start](../README.md#quick-start).

## Use

* [The `madkv` command](guide.md): with a [second link](../README.md).
* [A section](guide.md#steps)
"""
GUIDE = """# Guide

## Steps
A list that follows a line:
1. The first step,
   on two lines:
   ```sh
   madkv start
   ```
2. The second step:
   * with a list in it,
     * and another one.

   More about the second step.
3. The third step.

Then:
* tight
  * nested
* again

| a | b |
|---|---|
| `x \\| y` | [example](../examples/counter.py), [all](../examples) |
"""


@pytest.fixture
def checkout(tmp_path):
    files = {
        "README.md": "# Home\n\n## Quick start\n",
        "docs/README.md": INDEX,
        "docs/guide.md": GUIDE,
        "examples/counter.py": "print('<script>')\n",
        "examples/other.py": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def test_the_navigation_has_the_first_link_of_each_item_of_the_index():
    assert navigation(INDEX) == [{"Use": [{"The madkv command": "docs/guide.md"}]}]


def test_a_page_that_the_index_omits_is_reported(checkout):
    (checkout / "docs/forgotten.md").write_text("# Forgotten\n")
    with pytest.raises(BadSite, match=r"does not list docs/forgotten\.md"):
        Manual(checkout)


def test_pages_are_rendered_as_commonmark_and_linked_source_files_become_pages(checkout):
    site = checkout / "site"
    Manual(checkout).write(site)
    guide = (site / "docs/guide.html").read_text()
    assert blocks_of(guide) == blocks_of_markdown(GUIDE)
    assert "<code>x | y</code>" in guide and 'href="../examples/counter.py.html"' in guide
    assert "&lt;script&gt;" in (site / "examples/counter.py.html").read_text()
    assert 'href="examples/other.py.html"' in (site / "examples.html").read_text()
    assert list(faults_of(site)) == []


@pytest.mark.parametrize("target", ["gone.md", "../README.md#gone", "../examples/gone.py"])
def test_a_broken_link_fails_the_build(checkout, caplog, target):
    (checkout / "docs/guide.md").write_text(f"{GUIDE}\n[link]({target})\n")
    with pytest.raises(BadSite, match="broken links"):
        Manual(checkout).write(checkout / "site")
    assert "docs/guide.md" in caplog.text and target in caplog.text


@pytest.mark.parametrize(
    ("name", "text", "fault"),
    [
        ("a.html", '<a href="https://example.org/">', None),
        ("a.html", '<a href=".#top"><img src="data:,">', None),
        ("a.html", '<a href="gone.html">', "does not exist"),
        ("a.html", '<a href="index.html#gone">', "has no such anchor"),
        ("a.html", '<a href="/index.html">', "leaves the site's directory"),
        ("a.html", '<a href="..">', "leaves the site's directory"),
        ("a.html", '<script src="//example.org/a.js"></script>', "is loaded from another host"),
        ("a.html", '<link rel="stylesheet" href="https://example.org/a.css">', "is loaded from another host"),
        ("a.css", "@font-face { src: url('https://example.org/a.woff') }", "is loaded from another host"),
        ("a.css", '@import "https://example.org/a.css";', "is loaded from another host"),
    ],
)
def test_the_check_of_the_finished_site_finds_faulty_references(tmp_path, name, text, fault):
    (tmp_path / "index.html").write_text('<h1 id="top">')
    (tmp_path / name).write_text(text)
    assert [line.split(" ", 2)[2] for line in faults_of(tmp_path)] == ([fault] if fault else [])


def test_a_directory_with_other_files_is_not_overwritten(checkout, capsys):
    with pytest.raises(SystemExit):
        main([str(checkout), "only=manual"])
    assert "name a new or empty directory" in capsys.readouterr().err
    assert (checkout / "docs/guide.md").read_text() == GUIDE


def test_a_new_build_replaces_all_of_the_previous_one(tmp_path):
    for name in ("old", "new"):
        (tmp_path / "built" / name).mkdir(parents=True)
        replace(tmp_path / "site", tmp_path / "built")
    assert {path.name for path in (tmp_path / "site").iterdir()} == {MARK, "new"}
