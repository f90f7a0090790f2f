"""What reaches a recipe's program, wherever the user has put the options."""

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.processes import ROOT
from tools.common.options import Parser

pytestmark = pytest.mark.gate

JUST = Path(sys.executable).with_name("just")
PYTHON = f"""#!/bin/sh
cd "${{0%/*}}/.."
[ "$2" != tools.recipes.arguments ] || exec {shlex.quote(sys.executable)} "$@"
printf '%s|' "$@" "TLS=${{MADKV_TLS##*/}}"
"""
"""Prints the program's command line instead of running it."""
SERVERS = "127.0.0.1:3777,127.0.0.1:3778,127.0.0.1:3779"


@pytest.fixture
def root(tmp_path):
    root = tmp_path / "a student's checkout"
    for name in "justmod", "tools/common", "tools/recipes":
        shutil.copytree(ROOT / name, root / name)
    for name in "Justfile", "tools/__init__.py":
        shutil.copy(ROOT / name, root / name)
    (root / "justmod/python").write_text(PYTHON)
    return root


def just(root, line):
    command = [JUST, *shlex.split(line)]
    return subprocess.run(command, cwd=root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("p2::service m a:1 b:2 tls=yes", "|m|a:1|b:2|./backer|TLS=tls|"),
        ("p2::service m a:1 b:2 http=yes", "|m|a:1|b:2|./backer|http=yes|TLS=|"),
        ("p2::service TLS=yes m a:1 http=7", f"|m|a:1|{SERVERS}|./backer|http=7|TLS=tls|"),
        ("p2::service m --splits a=b", f"|{SERVERS}|./backer|--splits|a=b|TLS=|"),
        ("p2::service m a:1 b:2 ./run=1", "|./run=1|TLS=|"),
        ("p2::server 1 a:1 7 'backer_path=/x $HOME;'", "|--api-port|7|--backer|/x $HOME;|TLS=|"),
        ("p2::server 1 --api-port 3777", "|./backer.s1|--api-port|3777|TLS=|"),
        ("p2::server backer_path=run=2", "|./run=2|TLS=|"),
        ("p2::fuzz 3 ops=5 a:1", "|--address|a:1|ops=5|TLS=|"),
        ("p3::server rep-id=2 part_id=1", "|--backer|./backer.s1.2|TLS=|"),
        ("p1::server --help", "|--listen|0.0.0.0:3777|--help|TLS=|"),
        ("p1::client a:1 --exit-on-error tls=yes", "|--server|a:1|--exit-on-error|TLS=tls|"),
        ("p1::test1 server=a:1", "|--address|a:1|TLS=|"),
        ("p1::fuzz 3 conflict=yes ops=9", "/fuzz-3-yes.log|--address|127.0.0.1:3777|ops=9|TLS=|"),
        ("p1::fuzz 3 conflict=yes a:1", "/fuzz-3-yes.log|--address|a:1|TLS=|"),
        ("p1::fuzz --check-only history=h", "fuzz|--check-only|history=h|--module|"),
        ("p2::bench 1 a ops=9", "/bench-1-a-1.log|--address|127.0.0.1:3666|ops=9|TLS=|"),
        ("p3::crashfuzz seed=4", "/fuzz-5-yes.log|seed=4|TLS=|"),
        ("sim::run kind=spread 10", "|run|10|kind=spread|TLS=|"),
        ("sim::replay mistake=x page=yes", "replay|mistake=x|page=yes|TLS=|"),
        ("start tls=yes", "/tls/s0.key|TLS=tls|"),
    ],
)
def test_an_option_or_a_named_argument_takes_effect(root, line, expected):
    done = just(root, line)
    assert done.returncode == 0 and expected in done.stdout, done.stdout


def test_tls_no_overrides_the_environment(root, monkeypatch):
    monkeypatch.setenv("MADKV_TLS", "/certificates")
    assert just(root, "p1::client tls=yes").stdout.endswith("|TLS=certificates|")
    assert just(root, "p1::client tls=no").stdout.endswith("|127.0.0.1:3777|TLS=|")


@pytest.mark.parametrize(("settings", "true", "false"), [({}, "no", "yes"), ({"always_tls": True}, "yes", "no")])
def test_a_tool_without_the_option_accepts_only_the_tls_mode_that_it_uses(settings, true, false, capsys):
    parser = Parser(**settings)
    parser.parse_args([f"tls={true}"])
    with pytest.raises(SystemExit):
        parser.parse_args([f"tls={false}"])
    assert f"unrecognized arguments: tls={false}; usage: " in capsys.readouterr().err


def test_help_shows_options_in_the_recipes_style_also_on_a_colour_terminal(monkeypatch):
    monkeypatch.setenv("PYTHON_COLORS", "1")
    parser = Parser()
    parser.add_argument("--runs")
    assert "[runs=RUNS]" in parser.format_help()


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("p2::service m a:1 b:2 backer_path=/x", "./justw p2::service m a:1 b:2 backer_prefix=/x"),
        ("p2::service m a:1 b:2 tls=true", "./justw p2::service m a:1 b:2 tls=yes"),
        ("p2::server 0 a:1 7 api_port=8", "api_port is given twice"),
        ("p2::service m http=yes a:1 b:2", "write http=yes after all arguments; usage: ./justw p2::service [node]"),
        ("p2::service m a:1 b:2 run=1", "./justw p2::service m a:1 b:2 ./run=1"),
        ("p1::fuzz 3 yes server=a:1 b:2", "server is given twice"),
        ("p3::service m.0 rf=1", "./justw p3::service m.0 server_rf=1"),
        ("p1::fuzz ops=5", "nclis is missing; usage: ./justw p1::fuzz nclis [conflict]"),
        ("start dir=/x", "./justw start --dir=/x"),
    ],
)
def test_any_other_assignment_is_refused_with_the_right_command_line(root, line, advice):
    done = just(root, line)
    assert done.returncode == 2 and advice in done.stdout and "|" not in done.stdout, done.stdout


@pytest.mark.parametrize(
    ("directory", "line", "expected"),
    [
        ("tls=yes.m", "p2::service m a:1 b:2 tls=yes", "|./tls=yes|TLS=tls|"),
        ("http=yes.m", "p2::service s0 a:1 b:2 http=yes", "|./backer|http=yes|TLS=|"),
        ("run=1.s0", "p2::service s0 a:1 b:2 run=1", "|./run=1|TLS=|"),
        ("backer_path=/x", "p2::server 0 a:1 7 backer_path=/x", "|./backer_path=/x|TLS=|"),
    ],
)
def test_a_node_keeps_a_directory_that_is_named_like_an_option(root, directory, line, expected):
    (root / directory).mkdir(parents=True)
    assert just(root, line).stdout.endswith(expected)


def test_every_recipe_with_named_parameters_binds_them(root):
    top = json.loads(just(root, "--dump --dump-format=json").stdout)
    for module in top, *top["modules"].values():
        for recipe in module["recipes"].values():
            kinds = [each["kind"] for each in recipe["parameters"]]
            if "singular" in kinds and "star" in kinds:
                assert recipe["body"][0][:2] == [f"@fixed={kinds.count('singular')}; ", [["variable", "bind"]]]
