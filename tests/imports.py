"""Finds what a module imports, in its source and in a fresh interpreter."""

import ast
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


@cache
def modules() -> dict[str, Path]:
    paths = sorted(path for name in ("madkv", "tools") for path in (ROOT / name).rglob("*.py"))
    return {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path for path in paths}


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nested statements. Leaving out the expressions makes this several times as fast as `ast.walk`."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


def imports(source: str) -> Iterator[str]:
    """Yield every module that a source file imports."""
    for node in statements(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module and not node.level, "imports are absolute"
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name if name in modules() else node.module for name in names)


def loaded_by(module: str) -> set[str]:
    """Return the modules that a fresh interpreter loads to import this one. `site` is disabled, which hides third-party
    packages.
    """
    command = [sys.executable, "-E", "-S", "-c", f"import sys; import {module}; print(*sys.modules)"]
    return set(subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split())
