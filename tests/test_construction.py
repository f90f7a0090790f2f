"""The parts of a node are complete when their constructors return, as docs/architecture.md describes."""

import ast
from pathlib import Path

import pytest

import madkv

SOURCE = Path(madkv.__file__).parent
PACKAGES = "machine", "manager", "node", "replica", "server"
ASSIGNABLE = {
    *("backup", "request", "self._client_map", "stream", "turn", "waiters", "waiting.request"),  # an object's records
    *("descriptor", "factory", "last_resort", "self.reactor", "sys"),  # objects of Twisted and the standard library
}
"""The objects whose attributes may be assigned from outside."""


def is_constant_lambda(node: ast.AST | None) -> bool:
    return isinstance(node, ast.Lambda) and isinstance(node.body, ast.Constant)


def faults_of(node: ast.AST) -> list[str]:
    found = []
    if isinstance(node, (ast.Assign, ast.AnnAssign)):  # but not `+=`, which only counts on a hot path
        stored = [each for each in ast.walk(node) if isinstance(each, ast.Attribute) and type(each.ctx) is ast.Store]
        owners = {ast.unparse(each.value) for each in stored} - {"self", *ASSIGNABLE}
        found += [f"an attribute of {owner} is assigned from outside" for owner in sorted(owners)]
        if is_constant_lambda(node.value):
            found.append("a placeholder hook")
    elif isinstance(node, ast.FunctionDef):
        if any(map(is_constant_lambda, (*node.args.defaults, *node.args.kw_defaults))):
            found.append("a placeholder hook")
        if node.name == "attach":
            found.append("an attach method")
    return found


def faults(source: str) -> list[tuple[int, str]]:
    return [(node.lineno, fault) for node in ast.walk(ast.parse(source)) for fault in faults_of(node)]


@pytest.mark.parametrize("package", PACKAGES)
def test_the_parts_of_a_node_are_complete_when_their_constructors_return(package):
    paths = sorted((SOURCE / package).rglob("*.py"))
    assert paths
    assert [f"{path.name}:{line}: {fault}" for path in paths for line, fault in faults(path.read_text())] == []


@pytest.mark.parametrize(
    "source",
    [
        "host.level.is_new = is_new",
        "self.may_begin = lambda ready: True",
        "def f(changed=lambda: None): ...",
        "def attach(self, replica): ...",
    ],
)
def test_each_kind_of_fault_is_found(source):
    assert len(faults(source)) == 1
