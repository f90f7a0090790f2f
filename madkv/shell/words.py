"""Quotes and escapes: how keys and values are typed at the prompt, and shown as text. No I/O."""

import codecs
import re

SEPARATORS = " \t\r\n"
ESCAPED = "madkv.escaped"
"""The codec error handler for output, which escapes characters that the terminal cannot encode."""

_WORD = re.compile(rf"""'([^']*)'|"((?:[^"\\]|\\.)*+)"|([^{SEPARATORS}]+)""", re.DOTALL)
_ESCAPE = re.compile(r'\\([\\"])')


def split(line: str) -> list[str]:
    """Split a line into words. Raises ValueError rather than guess.

    Unlike in a POSIX shell, a word that does not start with a quote is literal, so pasted JSON and Windows paths stay
    intact. So is the text between single quotes. Between double quotes, a backslash escapes itself and a double quote.
    """
    words = []
    for match in _WORD.finditer(line):
        single, double, bare = match.groups()
        if bare and bare[0] in "'\"":
            raise ValueError("No closing quotation")
        if line[match.end() : match.end() + 1] not in SEPARATORS:
            raise ValueError("text follows a closing quote: put the other kind of quotes around the whole word")
        words.append(bare or single or _unescaped(double or ""))
    return words


def _unescaped(text: str) -> str:
    rest, escapes = _ESCAPE.subn("", text)
    if escapes and "\\" in rest:  # such as a pasted UNC path
        raise ValueError(
            "only some of the backslashes in double quotes are escapes: use single quotes to keep them all"
        )
    return _ESCAPE.sub(r"\1", text)


def show(data: bytes, quoting: bytes = b" '\"\\") -> str:
    """Format bytes as a word, in quotes if it has any of `quoting`. By default, printable text can be typed back."""
    text = printable(data.replace(b"\\", b"\\\\"))
    return text if text and set(quoting).isdisjoint(data) else _quoted(text)


def show_field(data: bytes) -> str:
    """Format bytes as a tab-separated field: verbatim if that is unambiguous, and otherwise in double quotes."""
    text = printable(data)
    is_verbatim = text.encode() == data and not text.startswith('"')
    return text if is_verbatim else _quoted(printable(data.replace(b"\\", b"\\\\")))


def printable(data: bytes) -> str:
    """Decode UTF-8, escaping control characters and invalid bytes."""
    text = data.decode("utf-8", "backslashreplace")
    return text if text.isprintable() else "".join(c if c.isprintable() else _escaped(c) for c in text)


def _quoted(text: str) -> str:
    return '"' + text.replace('"', '\\"') + '"'


def _escaped(text: str) -> str:
    """Escape characters as their UTF-8 bytes, in the same notation as for undecodable bytes."""
    if text.isascii():
        return text.encode("unicode_escape").decode()
    return "".join(f"\\x{byte:02x}" for byte in text.encode("utf-8", "surrogateescape"))


def _escape_unencodable(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    return _escaped(error.object[error.start : error.end]), error.end


codecs.register_error(ESCAPED, _escape_unencodable)
