"""The modules and names that a release's manual or examples offer to programs still exist.

Pages about the design also point to source files. Those are for readers, and may move.
"""

import ast
import inspect
import pkgutil
import re
import subprocess
from collections.abc import Iterator
from importlib import import_module

import pytest
from twisted.protocols import amp

from madkv.wire import commands
from tests.processes import ROOT
from tools.harness import released

pytestmark = pytest.mark.usefixtures("git_history")

NOT_PYTHON = {"madkv.json", "madkv.rules.yml", "madkv.server.host.ReplicaHost", "madkv.server.node.ReplicaHost"}
"""File names, and values of the `source` field in sample logs."""
PEER_PROTOCOL = {"madkv/wire/peer.py", "madkv/server/peers.py"}
"""wire.md names these files, but for the protocol between replicas, which is not a public interface."""
INTERNAL = {"check_values", "fromBytes", "toBytes"}
"""A server's validation of requests, which shared a file with an encoding in 0.1.0, and hooks of AMP arguments."""
TWO_PHASE_SCRIPT = """
from madkv.wire import across, transactions

transaction = across.TransactionId(partition=1, session=2, sequence=3)
change = transactions.Change(b"key", b"value", 7)
part = across.Part(transaction=transaction, patience_seconds=4, checks=transactions.Checks(), changes=[change])
prepare = across.encode_prepare(part=part)
print(prepare, across.decode_prepare(prepare).patience_seconds, change.binds, across.PART_BYTES)
print(across.encode_steps((each, transaction) for each in (across.ASK, across.END_COMMITTED, across.END_DROPPED)))
print(transactions.encode_addition(1, life_ms=5000), transactions.encode_expiring(b"value", life_ms=5000))
"""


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


@pytest.mark.gate
@pytest.mark.parametrize("commit", released.COMMITS)
def test_the_names_in_a_released_manual_can_be_imported(commit: str) -> None:
    names = {name for text in released.manual(commit).values() for name in dotted_names(text)} - NOT_PYTHON
    assert "madkv.wire.commands.Put" in names
    for name in sorted(names):
        pkgutil.resolve_name(name)


@pytest.mark.parametrize("commit", released.COMMITS)
def test_the_modules_that_define_a_documented_encoding_keep_their_names_and_parameters(commit: str) -> None:
    [page] = (text for path, text in released.manual(commit).items() if path.endswith("/wire.md"))
    named = re.findall(r"`((?:madkv/[\w/]+|\w+)\.py)`", page)
    paths = {name if "/" in name else f"madkv/wire/{name}" for name in named} - PEER_PROTOCOL
    assert "madkv/wire/commands.py" in paths
    lost = [
        f"{path}: {each}"
        for path, source in released.texts(commit, *sorted(paths)).items()
        for each in differences(ast.parse(source).body, import_module(path.removesuffix(".py").replace("/", ".")))
    ]
    assert not lost, "\n".join(lost)


@pytest.mark.gate
def test_a_script_with_the_names_of_0_1_0_encodes_as_it_did_in_that_release() -> None:
    roots = released.shared(released.THIRD), ROOT
    old, new = (subprocess.check_output(released.python(root, TWO_PHASE_SCRIPT), text=True) for root in roots)
    assert new == old != ""


def test_the_list_of_commands_is_complete() -> None:
    declared = [each for each in vars(commands).values() if inspect.isclass(each) and issubclass(each, amp.Command)]
    assert list(commands.COMMANDS) == declared
