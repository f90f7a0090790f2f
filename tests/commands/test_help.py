"""`madkv help`, and the examples in each command's help."""

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from unittest import mock

import pytest

from madkv import cli
from madkv.cli import key_commands, main
from madkv.cli.help import GROUPS, examples_of
from tests.processes import COMMAND_SECONDS_MAX, ROOT, ServerProcess

_parser = cache(cli._parser)


@pytest.fixture(autouse=True, scope="module")
def _build_each_parser_once() -> Iterator[None]:
    with mock.patch.object(cli, "_parser", _parser):
        yield


def commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                yield command
                yield from commands(command)


def output_of(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit, match="0"):
        main(words)
    return capsys.readouterr().out


def test_every_command_is_in_one_group() -> None:
    grouped = [name for group in GROUPS.values() for name in group]
    assert sorted(grouped) == sorted(_parser().commands), "add the command to GROUPS in madkv/cli/help.py"


def test_the_overview_shows_everyday_commands_first(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    overview = capsys.readouterr().out
    assert overview == output_of(capsys, "help") == output_of(capsys, "--help")
    names = re.findall(r"(?m)^  ([a-z-]+)  +\w", overview)
    assert sorted(names) == sorted(_parser().commands)
    assert names[0] == "start" and names.index("put") < names.index("backup") < names.index("replace-disk")


@pytest.mark.parametrize("command", [each.prog for each in commands(_parser())])
def test_the_help_of_a_command_has_examples_that_parse(
    command: str, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("invitation.txt").write_text("secret\n")
    text = output_of(capsys, "help", *command.split()[1:])
    assert text == output_of(capsys, *command.split()[1:], "--help")
    assert examples_of(command), "add an example to GROUPS in madkv/cli/help.py"
    for example in examples_of(command):
        assert f"\n  {example}\n" in text
        words = shlex.split(re.split(" [|<>] ", example[example.index(command) :])[0])[1:]
        parse = key_commands.parse if words[0] in key_commands.NAMES else argparse.ArgumentParser.parse_known_args
        options, unknown = parse(_parser(), words)
        assert options.parser.prog.startswith(command) and not unknown, example


def test_help_names_only_commands_and_options_that_exist() -> None:
    parsers = list(commands(_parser()))
    options = {option for parser in parsers for option in parser._option_string_actions} | {"--backer"}
    for parser in parsers:
        text = " ".join([parser.description, parser.epilog or "", *(action.help or "" for action in parser._actions)])
        assert set(re.findall(r"--[a-z][a-z0-9-]*", text)) <= options, parser.prog
        assert set(re.findall(r"`madkv ([a-z-]+)", text)) <= set(_parser().commands), parser.prog


def test_help_for_an_unknown_command_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["help", "fetch"])
    assert "invalid choice: 'fetch'" in capsys.readouterr().err


@pytest.mark.slow
def test_the_examples_for_keys_run(tmp_path: Path) -> None:
    order = "put get ttl expire increment lock queue export import list delete client".split()
    assert set(order) >= set(key_commands.NAMES)
    (tmp_path / "logo.png").write_bytes(b"\x89PNG")
    for name, text in ("madkv", f'{shlex.quote(sys.executable)} -m madkv.cli "$@"'), ("report.sh", "true"):
        (tmp_path / name).write_text(f"#!/bin/sh\nexec {text}\n")
        (tmp_path / name).chmod(0o755)
    script = "\n".join(example for name in order for example in examples_of(f"madkv {name}"))
    with ServerProcess() as server:
        variables = {"MADKV_ADDRESS": server.address, "PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": ROOT}
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", script],
            cwd=tmp_path,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=4 * COMMAND_SECONDS_MAX,
        )
    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout.startswith(b"dark green") and done.stdout.endswith(b"GET colour null\n")
