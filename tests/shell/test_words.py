"""How the prompt splits a line: literally, or by the rules of a POSIX shell where that reading fails."""

import random
import shlex
import subprocess
from contextlib import suppress

import pytest

from madkv.errors import InvalidArgument
from madkv.shell.words import WORDS_MAX, read_arguments


def read(line: str, count: int, is_script: bool = True) -> list[bytes]:
    return read_arguments(line, lambda words: len(words) == count, is_script=is_script)


def texts(alphabet: str, count: int) -> list[str]:
    rng = random.Random(1)
    return ["".join(rng.choices(alphabet, k=rng.randrange(8))) for _ in range(count)]


def test_the_output_of_shlex_quote_is_never_refused() -> None:
    for text in texts("ab'\"\\ \t$#é\xa0", 3000):
        assert read(f"key {shlex.quote(text)}", 2) == [b"key", text.encode()], text


def test_the_output_of_printf_is_read_as_in_bash_or_refused() -> None:
    values = [f"{text}." for text in texts("ab'\"\\ ${};\n", 1000)]
    printed = subprocess.run(["bash", "-c", r'printf "%q\n" "$@"', "-", *values], capture_output=True, check=True)
    for value, quoted in zip(values, printed.stdout.decode().splitlines(), strict=True):
        if "\n" not in value and (" " in value or quoted == value):
            assert read(f"key {quoted}", 2)[1].decode() == value
        else:
            with pytest.raises(InvalidArgument):
                read(f"key {quoted}", 2)


@pytest.mark.gate
def test_every_line_that_shlex_accepts_keeps_its_meaning_or_is_refused() -> None:
    for line in texts("ab'\"\\  ", 20_000):
        try:
            expected = [word.encode() for word in shlex.split(line.strip())]
        except ValueError:
            continue
        with suppress(InvalidArgument):
            assert read(line, len(expected)) == expected, line


@pytest.mark.parametrize("line", ['"a":1', r'"\\host\my share"', "{'name':'Ada Lovelace'}", "it's Bob's"])
@pytest.mark.parametrize("is_script", [False, True])
def test_text_that_may_have_been_pasted_is_refused_if_it_would_lose_a_character(line: str, is_script: bool) -> None:
    with pytest.raises(InvalidArgument, match="single quotes"):
        read(line, 1, is_script)


@pytest.mark.gate
def test_the_number_of_words_is_limited() -> None:
    with pytest.raises(ValueError, match="at most 100,000 words"):
        read_arguments("a " * (WORDS_MAX + 1), bool, is_script=True)
