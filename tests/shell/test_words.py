"""How the prompt splits a line: literally, or by the POSIX rules of version 0.1.0 where that reading fails."""

import random
import shlex
import subprocess

import pytest

from madkv.shell.words import WORDS_MAX, Arguments, read_arguments


def read(line: str, count: int) -> Arguments:
    return read_arguments(line, lambda words: len(words) == count)


def texts(alphabet: str, count: int) -> list[str]:
    rng = random.Random(1)
    return ["".join(rng.choices(alphabet, k=rng.randrange(8))) for _ in range(count)]


def test_the_output_of_shlex_quote_is_read_without_a_warning() -> None:
    for text in texts("ab'\"\\ \t$#é\xa0", 3000):
        assert read(f"key {shlex.quote(text)}", 2)[:2] == ([b"key", text.encode()], ""), text


def test_the_output_of_printf_is_read_as_in_bash_or_literally_with_a_warning() -> None:
    values = [f"{text}." for text in texts("ab'\"\\ ${};", 1000)]
    printed = subprocess.run(["bash", "-c", r'printf "%q\n" "$@"', "-", *values], capture_output=True, check=True)
    for value, quoted in zip(values, printed.stdout.decode().splitlines(), strict=True):
        words, warning, _ = read(f"key {quoted}", 2)
        if " " in value or quoted == value:
            assert (words[1].decode(), warning) == (value, "")
        else:
            assert words[1].decode() == quoted and "backslashes" in warning


@pytest.mark.gate
def test_every_line_that_shlex_accepts_keeps_its_meaning_or_gets_a_warning() -> None:
    for line in texts("ab'\"\\  ", 20_000):
        try:
            expected = [word.encode() for word in shlex.split(line.strip())]
        except ValueError:
            continue
        words, warning, is_literal = read(line, len(expected))
        assert words == expected or (is_literal and warning), line


@pytest.mark.parametrize(
    ("line", "word"),
    [
        ('"a":1', b"a:1"),
        (r'"\\host\my share"', rb"\host\my share"),
        ("{'name':'Ada Lovelace'}", b"{name:Ada Lovelace}"),
        ("it's Bob's", b"its Bobs"),
    ],
)
def test_text_that_may_have_been_pasted_loses_no_character_without_a_warning(line: str, word: bytes) -> None:
    words, warning, _ = read(line, 1)
    assert words == [word] and "single quotes" in warning


@pytest.mark.gate
def test_the_number_of_words_is_limited() -> None:
    with pytest.raises(ValueError, match="at most 100,000 words"):
        read_arguments("a " * (WORDS_MAX + 1), bool)
