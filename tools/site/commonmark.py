"""Rewrites the manual's Markdown, which is CommonMark with tables, for the older dialect that MkDocs reads.

That dialect needs an empty line between blocks, and four spaces of indentation in a list item, whatever its marker.
"""

import re
from collections.abc import Iterator

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

PARSER = MarkdownIt("commonmark").enable("table")
INDENT = 4
MARKER = re.compile(r" *(?:[-+*]|\d+[.)]) *")


def links_of(text: str) -> Iterator[str]:
    """Yield the targets of all links and pictures."""
    for node in SyntaxTreeNode(PARSER.parse(text)).walk():
        if node.type in ("link", "image"):
            yield str(node.attrs.get("href") or node.attrs.get("src"))


def for_mkdocs(text: str) -> str:
    """Return text that MkDocs renders as a CommonMark parser renders the original."""
    lines = text.split("\n")
    padding = [0] * len(lines)
    separated: set[int] = set()

    def visit(parent: SyntaxTreeNode, column: int) -> None:
        for node in parent.children:
            if node.map is None or node.type == "inline":
                continue
            first, end = node.map
            if node.previous_sibling and not _is_compact(parent):
                separated.add(first)
            if node.type == "list_item" and (marker := MARKER.match(lines[first], column)):
                for number in range(first + 1, end):
                    padding[number] += INDENT - (marker.end() - column)
                visit(node, marker.end())
            elif node.type.endswith("_list"):
                visit(node, column)
            elif node.type == "table":  # CommonMark removes the backslash in code too; MkDocs would show it
                for number in range(first, end):
                    lines[number] = re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), lines[number])
            elif node.type == "html_block":
                lines[first] = lines[first].replace("<details>", "<details markdown>")

    visit(SyntaxTreeNode(PARSER.parse(text)), 0)
    result = []
    for number, line in enumerate(lines):
        if number in separated and lines[number - 1].strip():
            result.append("")
        result.append(" " * max(0, len(line) - len(line.lstrip(" ")) + padding[number]) + line.lstrip(" "))
    return "\n".join(result)


def _is_compact(node: SyntaxTreeNode) -> bool:
    """Return whether this is a list, or an item of one, that holds only lines of text and other such lists."""
    if node.type == "list_item" and node.parent:
        return _is_compact(node.parent)
    return node.type.endswith("_list") and all(
        _is_compact(block) if block.type.endswith("_list") else block.hidden
        for item in node.children
        for block in item.children
    )
