"""The Markdown elements of the reference pages."""

import re
from collections.abc import Iterable, Sequence


def document(title: str, source: str, blocks: Iterable[str]) -> str:
    """Return a page that is generated from `source`."""
    return "\n\n".join([notice(source), f"# {title}", *filter(None, blocks)]) + "\n"


def notice(source: str, warning: str = "Do not edit.") -> str:
    """Return the comment above generated text. `source` tells a contributor what to edit instead of it."""
    return f"<!-- Generated from {source} by ./justw docs::references. {warning} -->"


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or nothing if there are no rows."""
    lines = [_row(row) for row in rows]
    return "\n".join([_row(heads), "|---" * len(heads) + "|", *lines]) if lines else ""


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in cells) + " |"


def link(text: str, heading: str) -> str:
    """Return a link to a heading of the same page."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{text}](#{anchor})"


def as_code(pattern: str, text: str) -> str:
    """Put each match in backticks, except in code spans and indented blocks."""
    return re.sub(rf"(`[^`]*`|^    .*)|{pattern}", lambda match: match[1] or f"`{match[0]}`", text, flags=re.M)
