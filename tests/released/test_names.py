"""The modules and names that the newest release's manual or examples offer to programs still exist.

Pages about the design also point to source files. Those are for readers, and may move.
"""

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator

import pytest
from twisted.protocols import amp

from madkv.wire import commands
from tests.released.breaks import assert_only_listed_breaks
from tools.harness import released

pytestmark = pytest.mark.usefixtures("git_history")

NOT_PYTHON = {"madkv.json", "madkv.rules.yml"}
"""File names."""
REPLACED = {"tools.model"}
"""Names that the release did not have. Its changelog says what replaces them."""
INTERNAL = {"fromBytes", "toBytes"}
"""Hooks of AMP arguments."""


def dotted_names(text: str) -> Iterator[str]:
    """Yield the modules and names that a text imports or mentions."""
    yield from re.findall(r"(?<![\w/.-])(?:madkv|tools|tests)(?:\.\w+)+", text)
    for module, names in re.findall(r"^ *from (madkv[\w.]*) import ([\w, ]+)", text, re.M):
        yield from (f"{module}.{name.split()[0]}" for name in names.split(","))


def definitions(body: list[ast.stmt]) -> Iterator[tuple[str, ast.stmt]]:
    """Yield the public names that the statements of a module or class define."""
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names = [node.name]
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names = [each.id for target in targets for each in ast.walk(target) if isinstance(each, ast.Name)]
        else:
            continue
        yield from ((name, node) for name in names if not name.startswith("_") and name not in INTERNAL)


def differences(body: list[ast.stmt], today: object) -> Iterator[str]:
    """Yield the released definitions and parameters that today's module or class lacks."""
    for name, node in definitions(body):
        if not hasattr(today, name):
            if name not in getattr(today, "__annotations__", ()):
                yield name
        elif isinstance(node, ast.ClassDef):
            yield from (f"{name}.{each}" for each in differences(node.body, getattr(today, name)))
        elif isinstance(node, ast.FunctionDef) and callable(member := getattr(today, name)):
            parameters = {"self", "cls", *inspect.signature(member).parameters}
            yield from (f"{name}({each.arg})" for each in node.args.args if each.arg not in parameters)


def is_importable(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


@pytest.mark.gate
def test_the_names_in_the_released_manual_can_be_imported() -> None:
    names = {name for text in released.manual(released.NEWEST).values() for name in dotted_names(text)}
    names -= NOT_PYTHON | REPLACED
    assert "madkv.wire.commands.Put" in names
    assert_only_listed_breaks("imports", (name for name in names if not is_importable(name)))


def test_the_module_of_the_amp_commands_keeps_its_names_and_parameters() -> None:
    [source] = released.texts(released.NEWEST, "madkv/wire/commands.py").values()
    assert_only_listed_breaks("madkv.wire.commands", differences(ast.parse(source).body, commands))


def test_the_list_of_commands_is_complete() -> None:
    declared = [each for each in vars(commands).values() if inspect.isclass(each) and issubclass(each, amp.Command)]
    assert list(commands.COMMANDS) == declared
