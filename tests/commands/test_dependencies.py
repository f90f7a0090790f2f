"""Static checks: no command can import a package outside its declared set, and test_fresh_clone.py misses no command.

The import graph includes imports inside functions, and string literals that name a module of the project, because child
processes (`-m MODULE`) and lazy imports are written that way.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import metadata
from pathlib import Path
from sys import stdlib_module_names

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.commands.catalog import (
    PACKAGE_SETS,
    PAGES,
    commands_in,
    documented_commands,
    name_of,
    package_set_of,
    python_examples,
    recipes,
)
from tests.commands.invocations import INVOCATIONS, NOT_RUN, all_commands, cases, is_ours, is_run
from tests.processes import ROOT

OPTIONAL = {
    "madkv.contrib.celery": "celery",
    "madkv.contrib.django": "django",
    "madkv.contrib.django_testing": "django",
    "madkv.contrib.limits": "limits",
    "madkv.gateway.commands.lua": "gateway",
    "madkv.gateway.migration": "dev",  # The user installs `redis`.
    "madkv.gateway.monitor": "http",
    "madkv.monitor.metrics": "http",
    "madkv.monitor.service": "http",
    "tools.bench.peers": "peers",
    "tools.fuzzing.engine": "fuzz",
}
"""Modules that need a larger package set or another extra. Any callers check that it is installed, and import them
lazily.
"""
PYTEST_PLUGIN = {"madkv.pytest_plugin"}
NOT_INSTALLED_FOR_TESTS = {"google": "protobuf"}
"""Distributions whose import name differs and cannot be looked up in the `dev` set."""


def module_name(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


SOURCES = {
    module_name(path): path for top in ("madkv", "tools", "tests", "twisted") for path in (ROOT / top).rglob("*.py")
}


def is_within(name: str, package: str) -> bool:
    return f"{name}.".startswith(f"{package}.")


def imports_in(node: ast.AST, package: str = "", is_lazy: bool = False) -> Iterator[str]:
    """Yield the dotted names that code may import at run time, here or in a child process."""
    names = []
    children = ast.iter_child_nodes(node)
    match node:
        case ast.Import():
            names = [alias.name for alias in node.names]
        case ast.ImportFrom():
            base = ".".join(filter(None, [node.level and package.rsplit(".", node.level - 1)[0], node.module]))
            names = [f"{base}.{alias.name}" for alias in node.names]
        case ast.Constant(str(text)) if text in SOURCES and "." in text and not text.startswith("tests."):
            names = [text, f"{text}.__main__"]
        case ast.If(test=ast.Name("TYPE_CHECKING")):
            children = iter(node.orelse)
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            is_lazy = True
    for name in names:
        if not (is_lazy and any(is_within(name, each) for each in OPTIONAL)):
            yield name
    for child in children:
        if not isinstance(child, ast.Name):  # These are half of all nodes, and import nothing.
            yield from imports_in(child, package, is_lazy)


@cache
def imports_of(module: str) -> list[str]:
    path = SOURCES[module]
    return sorted({*imports_in(ast.parse(path.read_bytes()), package=module_name(path.with_name("__init__.py")))})


@cache
def distributions(package_set: str) -> set[str]:
    """Return all distributions that pip installs for a set or a single extra, including indirect dependencies."""
    extras = PACKAGE_SETS[1 : PACKAGE_SETS.index(package_set) + 1] if package_set in PACKAGE_SETS else [package_set]
    seen, pending = set(), [("madkv", extra) for extra in ("", *extras)]
    while pending:
        name, extra = each = pending.pop()
        if each not in seen:
            seen.add(each)
            for requirement in requirements_of(name):
                if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                    pending += [(canonicalize_name(requirement.name), wanted) for wanted in ("", *requirement.extras)]
    return {name for name, _ in seen}


@cache
def requirements_of(distribution: str) -> list[Requirement]:
    try:
        return [Requirement(line) for line in metadata.requires(distribution) or []]
    except metadata.PackageNotFoundError:
        return []


providers = cache(metadata.packages_distributions)


@cache
def is_declared(top: str, package_set: str) -> bool:
    if top in ("tools", "tests"):  # these are in the checkout, not in an installation
        return PACKAGE_SETS.index(package_set) >= PACKAGE_SETS.index("recipes" if top == "tools" else "dev")
    if top in stdlib_module_names:
        return True
    owners = providers().get(top, [NOT_INSTALLED_FOR_TESTS.get(top, top)])
    return any(canonicalize_name(each) in distributions(package_set) for each in owners)


def undeclared_imports(roots: Iterable[str], package_set: str) -> list[str]:
    """Return an import chain to each package that the roots may import although the set does not provide it."""
    found: dict[str, str] = {}
    seen, named = set(), set()
    pending = [(name, "") for name in roots]
    for name, chain in pending:
        parts = name.split(".")
        if not is_declared(parts[0], package_set):
            found.setdefault(parts[0], chain + name)
        for module in (".".join(parts[: count + 1]) for count in range(len(parts))):
            if module in SOURCES and module not in seen:
                seen.add(module)
                pending += [(each, f"{chain}{module} -> ") for each in imports_of(module) if each not in named]
                named.update(imports_of(module))
    return list(found.values())


def entry_points() -> list[tuple[str, str]]:
    """Return each module that a recipe or a documented `python -m` runs, with its package set."""
    found = {(module, recipe.package_set) for recipe in recipes().values() for module in recipe.modules}
    for command in documented_commands():
        if name_of(command).startswith("python -m "):
            found.add((name_of(command).split()[-1], package_set_of(command)))
    return sorted(found)


@pytest.mark.slow
def test_commands_import_only_their_declared_packages() -> None:
    found = [
        f"not in the set `{package_set}`: {chain}"
        for module, package_set in entry_points()
        for chain in undeclared_imports([module, f"{module}.__main__"], package_set)
    ]
    assert not found, "\n".join(found)


def test_the_modules_that_commands_run_exist() -> None:
    ours = {module for module, _ in entry_points() if module.startswith(("madkv", "tools", "tests"))}
    assert len(ours) > 30
    assert ours - SOURCES.keys() == set()


def test_the_product_imports_only_the_plain_installation() -> None:
    """Every module is a root, because the CLI and twistd load modules by computed names."""
    product = {module for module in SOURCES if module.startswith(("madkv", "twisted"))}
    optional = {module for module in product if any(is_within(module, name) for name in OPTIONAL)}
    assert undeclared_imports(sorted(product - optional - PYTEST_PLUGIN), "plain") == []


@pytest.mark.parametrize(("name", "package_set"), OPTIONAL.items())
def test_optional_modules_import_only_their_declared_packages(name: str, package_set: str) -> None:
    modules = [module for module in SOURCES if is_within(module, name)]
    assert modules
    assert undeclared_imports(modules, package_set) == []


def test_examples_import_only_the_plain_installation() -> None:
    programs = [code for page in PAGES for code in python_examples(page)]
    programs += [path.read_text() for path in ROOT.glob("examples/*.py")]
    imported = [name for code in programs for name in imports_in(ast.parse(code))]
    tested = ["controller.LOG", "cron.Cron"]
    assert sorted(undeclared_imports(imported, "plain")) == tested, "only the examples that have tests beside them"


@pytest.mark.parametrize(
    ("code", "culprit"),
    [
        ("import pytest", "pytest"),
        ("def check():\n    from pytest import raises", "pytest.raises"),
        ("import matplotlib.pyplot", "matplotlib.pyplot"),
        ("from tests.processes import ROOT", "tests.processes.ROOT"),
        ("run([sys.executable, '-m', 'tools.bench.report'])", "matplotlib"),
    ],
)
def test_an_undeclared_import_is_detected(code: str, culprit: str) -> None:
    chains = undeclared_imports(imports_in(ast.parse(code)), "recipes")
    assert any(chain.split(" -> ")[-1].startswith(culprit) for chain in chains), chains


def test_commands_are_extracted_from_all_kinds_of_markup() -> None:
    page = (
        "Run `./justw a\n1`, not `b c`.\n\n    madkv d  # e\n\n```sh\nf \\\n  g\n```\n\n```console\n$ h\noutput\n```\n"
    )
    assert list(commands_in(page)) == ["f g", "h", "madkv d", "./justw a 1"]


def test_every_command_is_run_on_ci_or_has_a_reason_not_to() -> None:
    commands = list(filter(is_run, all_commands()))
    assert [command for command in commands if not is_ours(command)] == [], "add these to NOT_RUN"
    assert [each for each in commands if each.startswith("./justw") and name_of(each) not in recipes()] == []


def test_a_recipe_is_run_unless_it_has_its_own_reason_not_to() -> None:
    """A reason that applies to one documented form, such as a variable in front of it, must not exclude the recipe."""
    run = {name_of(command) for command in all_commands() if is_run(command)}
    assert [name for name in recipes() if "::_" not in name and name not in run and is_run(f"./justw {name}")] == []


def test_each_fault_recipe_runs_once_and_its_status_is_that_of_the_script() -> None:
    runs = [case for case in cases() if case.is_fault_run]
    assert len({name_of(case.name) for case in runs}) == len(runs) >= 13
    assert [case.script for case in runs if not re.fullmatch(rf"(\w+=.* )?{re.escape(case.name)}", case.script)] == []


def test_every_recipe_that_a_message_or_a_page_names_exists() -> None:
    modules = "|".join({name.partition("::")[0] for name in recipes() if "::" in name})
    # A name that continues with a placeholder, as in `p1::test{number}`, is not checked.
    pattern = re.compile(rf"\b(?:{modules})::[a-z][a-z0-9-]*\b(?![{{<])|(?<=\./justw )[a-z][a-z0-9-]*\b(?!:)")
    files = [path for module, path in SOURCES.items() if not module.startswith("tests")]
    files += [*PAGES, ROOT / "Justfile", *ROOT.glob("justmod/*.just"), *ROOT.glob("tools/bench/prose/*")]
    named = {(name, path) for path in files for name in pattern.findall(path.read_text())}
    assert len(named) > 100
    assert {(name, path) for name, path in named if not {name, f"{name}::default"} & recipes().keys()} == set()


def test_the_tables_of_invocations_have_no_stale_entries() -> None:
    commands = all_commands()
    assert INVOCATIONS.keys() - set(map(name_of, commands)) == set()
    assert [pattern for pattern in NOT_RUN if not any(re.search(pattern, command) for command in commands)] == []
