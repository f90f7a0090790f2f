"""Quotes and escapes: how keys and values are typed at the prompt, and shown as text. No I/O."""

import codecs
import io
import re
from collections.abc import Callable, Iterator
from itertools import islice

from madkv.errors import InvalidArgument

SEPARATORS = " \t\r\n"
ESCAPED = "madkv.escaped"
"""The codec error handler for output, which escapes characters that the terminal cannot encode."""

WORDS_MAX = 100_000
"""More than the keys that one call can read."""

_DOUBLE_QUOTED = r'"((?:[^"\\]|\\.)*+)"'
# `re` compiles these two on first use. `madkv get` imports this module, but does not need them.
_WORD = rf"(?s)'([^']*)'|{_DOUBLE_QUOTED}|([^{SEPARATORS}]+)"
_POSIX_PART = rf"""(?s)'([^']*)'|{_DOUBLE_QUOTED}|\\(.)|([^{SEPARATORS}'"\\]+)|([{SEPARATORS}]+)|."""
_ESCAPE = re.compile(r'\\([\\"])')
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")
"""Control characters, and the line and paragraph separators, at which some programs split lines."""
_AMBIGUOUS = (
    "its quotes or backslashes may be meant literally, or as in a POSIX shell: put the word in single quotes or, if it "
    "contains any, in double quotes"
)


def read_arguments(line: str, fits: Callable[[list[bytes]], bool], *, is_script: bool) -> list[bytes]:
    """Split a line into words that `fits` accepts, if that is possible.

    A word that does not start with a quote is literal, so that pasted JSON and Windows paths stay intact. If that
    reading does not fit, the rules of a POSIX shell apply, as in scripts that use `shlex.quote` or `printf %q`.
    Raises ValueError if the quotes are invalid, and InvalidArgument if the writer may have meant the other reading.
    """
    if is_script and any(word[0].startswith("$'") for word in re.finditer(_WORD, line)):
        raise InvalidArgument("Bash's $'...' is not understood: store such text with `madkv put` or `madkv import`")
    try:
        posix = _limited(_posix_words(line.rstrip()))
    except ValueError:
        posix = None
    if posix is not None and not fits(posix):
        posix = None
    try:
        words = _limited(_literal_words(line))
    except ValueError:
        if posix is None:
            raise
    else:
        if posix is None or posix == words:
            return words
        if fits(words):
            if is_script:
                raise InvalidArgument(_AMBIGUOUS)
            return words
    if _may_be_pasted(line):
        raise InvalidArgument(_AMBIGUOUS)
    return posix


def _may_be_pasted(line: str) -> bool:
    """Return whether a line has quotes that `shlex.quote` would not write, as in "a":1 or {'a':'b c'}.

    That function puts only an apostrophe in double quotes, and never opens a quote right after unquoted text.
    """
    return any(
        part[2] not in (None, "'") or (part[4] and line.startswith("'", part.end()))
        for part in re.finditer(_POSIX_PART, line)
    )


def _limited(words: Iterator[str]) -> list[bytes]:
    taken = [word.encode("utf-8", "surrogateescape") for word in islice(words, WORDS_MAX + 1)]
    if len(taken) > WORDS_MAX:
        raise ValueError(f"a line has at most {WORDS_MAX:,} words")
    return taken


def _literal_words(line: str) -> Iterator[str]:
    """Only a quote at the start of a word is special. Between double quotes, a backslash escapes itself and a quote."""
    for match in re.finditer(_WORD, line):
        single, double, bare = match.groups()
        if bare and bare[0] in "'\"":
            raise ValueError("No closing quotation")
        if line[match.end() : match.end() + 1] not in SEPARATORS:
            raise ValueError("text follows a closing quote: put the other kind of quotes around the whole word")
        if double and _ESCAPE.search(double) and "\\" in double.replace("\\\\", "").replace('\\"', ""):
            raise ValueError(  # such as a pasted UNC path
                "only some of the backslashes in double quotes are escapes: use single quotes to keep them all"
            )
        yield bare or single or _unescaped(double or "")


def _posix_words(line: str) -> Iterator[str]:
    """Like `shlex.split`, which takes quadratic time for a long word."""
    word = None
    for match in re.finditer(_POSIX_PART, line):
        single, double, escaped, bare, separator = match.groups()
        if match.lastindex is None:
            raise ValueError("a quote or an escape is incomplete")
        if not separator:
            word = word or io.StringIO()
            word.write(single or escaped or bare or _unescaped(double or ""))
        elif word:
            yield word.getvalue()
            word = None
    if word:
        yield word.getvalue()


def _unescaped(text: str) -> str:
    """Remove the escapes from the text between double quotes. `re.sub` would need about 100 bytes for each."""
    result, at = io.StringIO(), 0
    for escape in _ESCAPE.finditer(text):
        result.write(text[at : escape.start()] + escape[1])
        at = escape.end()
    return result.getvalue() + text[at:]


def parse_ttl(text: str) -> float | None:
    """Parse a number of seconds, or `none` for no TTL. Raises ValueError."""
    return None if text.lower() == "none" else float(text)


def show_ttl(seconds_left: float | None, is_leased: bool) -> str:
    """Format the remaining time of a key. `parse_ttl` accepts the result, unless the key is leased."""
    if seconds_left is None:
        return "leased" if is_leased else "none"
    return f"{seconds_left:.3f}"


def show(data: bytes, quoting: bytes = b" '\"\\") -> str:
    """Format bytes as a word, in quotes if it has any of `quoting`. By default, printable text can be typed back."""
    text = _printable(data.replace(b"\\", b"\\\\"))
    return text if text and set(quoting).isdisjoint(data) else _quoted(text)


def show_field(data: bytes) -> str:
    """Format bytes as a tab-separated field: verbatim if that is unambiguous, and otherwise in double quotes."""
    text = show_text(data)
    is_verbatim = text.encode() == data and not text.startswith('"')
    return text if is_verbatim else _quoted(show_text(data.replace(b"\\", b"\\\\")))


def show_text(data: bytes) -> str:
    """Decode UTF-8, escaping control characters and invalid bytes."""
    return _CONTROL.sub(lambda match: _escaped(match[0]), data.decode("utf-8", "backslashreplace"))


def _printable(data: bytes) -> str:
    """Like `show_text`, but also escape invisible characters, so that no reader takes one for the end of a word."""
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
