"""Every abbreviation of an option that a release accepted still means that option."""

import json
from pathlib import Path

import pytest

from madkv.cli import _parser
from tools.harness import released

HERE = Path(__file__).resolve().parent


def parser_of(parser, command: str):
    for word in command.split():
        parser = parser._subparsers._group_actions[0].choices[word]
    return parser


@pytest.mark.parametrize("commit", released.COMMITS[2:])
def test_released_abbreviations_keep_their_meaning(commit):
    commands = json.loads((HERE / f"{commit}.json").read_text())["commands"]
    root = _parser()
    for command, flags in commands.items():
        if command in ("put", "get", "delete", "list", "export", "import", "ttl", "expire", "increment", "queue"):
            continue  # they have never accepted abbreviations
        parser, names = parser_of(root, command), [each for each in flags if len(each) > 1 and "=" not in each]
        for flag in names:
            for short in (flag[:size] for size in range(1, len(flag))):
                if [each for each in names if each.startswith(short)] == [flag]:
                    assert f"--{short}" not in parser._option_string_actions, (command, short)
                    assert [match[1] for match in parser._get_option_tuples(f"--{short}")] == [f"--{flag}"]


def test_abbreviations_are_parsed():
    options = _parser().parse_args(["start", "--al", "--p", "--secr=s", "--pe", "a:1"])
    assert (options.alone, options.prepare, options.secret, options.peers) == (True, True, "s", "a:1")
    with pytest.raises(SystemExit):
        _parser().parse_args(["start", "--sec"])
