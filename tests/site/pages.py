"""Reduces pages to their structure, to compare the site's rendering of Markdown with that of CommonMark."""

import re

from tools.site.commonmark import PARSER

BLOCK = re.compile(r"</?(?:ul|ol|li|pre|table|tr|td|h[1-6]|blockquote)\b")


def blocks_of(page: str) -> list[str]:
    """Return the opening and closing tags of the blocks in the content of a page of the site."""
    return BLOCK.findall(page.partition("<article")[2].rpartition("</article>")[0])


def blocks_of_markdown(text: str) -> list[str]:
    return BLOCK.findall(PARSER.render(text))
