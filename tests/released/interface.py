"""Record the interface of the checkout that `madkv` is imported from.

    PYTHON_OF_A_RELEASE tests/released/interface.py --documented >tests/released/COMMIT.json

With --documented, it leaves out the names that the checkout's manual does not show. For recipes, only the README and
the guides count. It ignores messages and help text. Only the newest release has a record. Never regenerate it.
"""

import argparse
import importlib
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn
from unittest import mock

import answers
import attrs
import objects

import madkv
from madkv.cli import main

ROOT = Path(madkv.__file__).resolve().parents[1]
JUST = Path(sys.executable).with_name("just")
CLASSES = "BlockingClient", "TwistedClient", "AsyncClient", "TLSFiles"
SIGNS = {"singular": "", "star": "*", "plus": "+"}
DAEMONS = ("madkv-server", "madkv-manager")
GUIDES = ("use", "operate", "learn")
"""The parts of the manual that are for users. The recipes that only other parts show are for maintainers."""
COURSE_STEPS = ("p1", "p2", "p3")


def recipes() -> dict[str, list[str]]:
    """Return each recipe with its parameters."""
    command = [JUST, "--justfile", ROOT / "Justfile", "--dump", "--dump-format", "json"]
    dumped = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
    modules = {"": dumped, **{f"{name}::": module for name, module in dumped["modules"].items()}}
    return {
        f"{prefix}{name}": [
            SIGNS[each["kind"]] + each["name"] + ("" if each["default"] is None else f"={json.dumps(each['default'])}")
            for each in recipe["parameters"]
        ]
        for prefix, module in modules.items()
        for name, recipe in module["recipes"].items()
        if not name.startswith("_")
    }


class Parsing(BaseException):
    """Raised to stop a program as it starts parsing its arguments. Carries the parser."""


def parser_of(program: Callable[[], object]) -> argparse.ArgumentParser:
    """Return the parser of a program without running it."""

    def stop(parser: argparse.ArgumentParser, *_: object, **__: object) -> NoReturn:
        raise Parsing(parser)

    try:
        with mock.patch.multiple(argparse.ArgumentParser, parse_known_args=stop, parse_known_intermixed_args=stop):
            program()
    except Parsing as stopped:
        return stopped.args[0]
    raise AssertionError("the program does not use argparse")


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each subcommand."""
    return next((each.choices for each in parser._actions if isinstance(each, argparse._SubParsersAction)), {})


def flags(parser: argparse.ArgumentParser) -> list[str]:
    """Return the long and short options, without dashes."""
    return [flag.lstrip("-") for action in parser._actions for flag in action.option_strings]


def commands(parser: argparse.ArgumentParser, *words: str) -> dict[str, list[str]]:
    """Return a command's options and their defaults, recursing into its subcommands."""
    defaults = [
        f"{action.option_strings[-1].lstrip('-')}={action.default}"
        for action in parser._actions
        if action.option_strings and action.default not in (None, False, argparse.SUPPRESS)
    ]
    found = {" ".join(words): flags(parser) + defaults}
    for name, each in subcommands(parser).items():
        found |= commands(each, *words, name)
    return found


def variables() -> dict[str, list[str]]:
    """Return the environment variables used by the product and the recipes. `answers` exercises the product's."""
    sources = [ROOT / "justw", ROOT / "Justfile", *(ROOT / "justmod").iterdir(), *(ROOT / "madkv").rglob("*.py")]
    text = "".join(path.read_text() for path in sources if path.is_file())
    return {variable: [] for variable in sorted(re.findall(r"\bMADKV(?:_[A-Z]+)+\b", text))}


def options_of_daemon(name: str) -> list[str]:
    """Return the options that `twistd madkv-server --help` lists."""
    plugin = importlib.import_module("twisted.plugins.madkv_plugin")
    options = getattr(plugin, name.replace("-", "_")).options()
    return sorted(option.rstrip("=") for option in options.longOpt)


def amp_commands() -> dict[str, dict[str, list[str]]]:
    """Return the arguments, response and error codes of each AMP command. Optional fields end with `?`."""
    from twisted.protocols import amp

    from madkv.wire import commands

    def fields(those: list[tuple[bytes, amp.Argument]]) -> list[str]:
        return [f"{name.decode()}: {type(kind).__name__}{'?' if kind.optional else ''}" for name, kind in those]

    return {
        command.commandName.decode(): {
            "arguments": fields(command.arguments),
            "response": fields(command.response),
            "errors": sorted(code.decode() for code in command.allErrors.values()),
        }
        for command in vars(commands).values()
        if isinstance(command, type) and issubclass(command, amp.Command) and command is not amp.Command
    }


def redis_commands() -> dict[str, list[int]]:
    """Return each command of the gateway with its arity, which is the number of words, or their negative minimum."""
    from madkv.gateway.commands.table import COMMANDS

    importlib.import_module("madkv.gateway.connection")  # registers the commands
    return {command.name: [command.arity] for _, command in sorted(COMMANDS.items())}


def signatures() -> dict[str, list[str]]:
    """Return the public classes of the Python clients, with their method signatures."""
    members = (each for name in CLASSES for each in public(name, getattr(madkv, name)))
    return {path: objects.parameters(member) for path, member in members}


def errors() -> dict[str, list[str]]:
    """Return each error's base classes and attributes."""
    from madkv import errors

    return {
        name: [each.__name__ for each in error.__mro__[1:-3]] + [f".{each}" for each in vars(error(""))]
        for name, error in vars(errors).items()
        if isinstance(error, type) and issubclass(error, errors.MadKVError)
    }


def limits() -> dict[str, list[str]]:
    """Return the limits that affect outcomes. Replicas of different versions must agree on them."""
    from madkv import levels

    groups = {f"sessions at level {level}": each for level, each in levels.SESSION_LIMITS.items()}
    groups["leases"] = levels.LEASE_LIMITS
    return {name: [f"{limit}={value}" for limit, value in attrs.asdict(each).items()] for name, each in groups.items()}


def public(name: str, cls: type) -> Iterator[tuple[str, Callable[..., object]]]:
    """Describe a class and its public methods."""
    yield name, cls
    for attribute, member in inspect.getmembers(cls, inspect.isfunction):
        if not attribute.startswith("_"):
            yield f"{name}.{attribute}", member


def interface() -> dict[str, dict[str, Any]]:
    """Return the complete interface record."""
    return {
        "recipes": recipes(),
        "commands": commands(parser_of(lambda: main(["--help"]))),
        "variables": variables(),
        "daemons": {name: options_of_daemon(name) for name in DAEMONS},
        "amp": amp_commands(),
        "redis": redis_commands(),
        "python": signatures(),
        "exports": {"madkv": madkv.__all__},
        "errors": errors(),
        "limits": limits(),
        **answers.record(ROOT),
    }


def shown_recipes() -> set[str]:
    """Return the names that the README and the guides show as recipes, and some other words of the course's page."""
    pages = [ROOT / "README.md", *(page for part in GUIDES for page in ROOT.glob(f"docs/{part}/*.md"))]
    text = "\n".join(page.read_text() for page in pages)
    names = set(re.findall(r"\w+::[\w-]+", text))
    for word in re.findall(r"justw ([\w:-]+)", text):
        names |= {word, f"{word}::default"}
    # What the course's page shows for one step, or without a step, holds for all that have the recipe.
    course = (ROOT / "docs/learn/course.md").read_text()
    for name in re.findall(r"(?<=p\d::)\w+|(?<=`)\w+(?=`)", course):
        names |= {f"{step}::{name}" for step in COURSE_STEPS}
    return names


def documented(record: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the record without the names that the manual does not show as code. It lists all Redis commands."""
    manual = "\n".join(path.read_text() for path in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")))
    code = " ".join(re.findall(r"(?s:```.*?```)|`[^`]+`|(?m:^#+ .*)", manual))
    words = {*re.findall(r"\w+", code), *re.findall(r"\w[\w-]*", code), *objects.PROTOCOLS}

    def is_shown(name: str) -> bool:
        """Look for the last part of a name such as `lock.token`, `dir=madkv-data` or `.nodes[].lag`."""
        last = re.split(r"[ .:/]", name.partition("=")[0])[-1]
        if last.startswith("madkv_"):  # The manual gives rules for these variants of a metric's name.
            last = re.sub(r"_(labelled|colocated)(?=_)|_(bucket|count|sum)$", "", last)
        return not last or last in words

    shown = dict(record)
    recipe_names = shown_recipes()
    shown["recipes"] = {name: parameters for name, parameters in record["recipes"].items() if name in recipe_names}
    for kind in "commands", "variables", "amp", "python", "errors", "objects", "paths", "metrics":
        shown[kind] = {name: what for name, what in shown[kind].items() if is_shown(name)}
    for kind in "commands", "daemons", "exports", "types", "errors", "json":
        shown[kind] = {name: list(filter(is_shown, members)) for name, members in shown[kind].items()}
    return shown


if __name__ == "__main__":
    record = documented(interface()) if sys.argv[1:] == ["--documented"] else interface()
    kinds = []
    for kind, those in record.items():
        lines = ",\n".join(f" {json.dumps(name)}: {json.dumps(what)}" for name, what in those.items())
        kinds.append(f"{json.dumps(kind)}: {{\n{lines}\n}}")
    print("{" + ",\n".join(kinds) + "}")
