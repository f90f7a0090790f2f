"""The Python examples of the manual and of examples/ pass mypy and pyright, as they would in a user's project."""

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.examples.running import DOCUMENTS, current_programs
from tests.needs import need
from tests.processes import ROOT

pytestmark = pytest.mark.slow

LOOKUPS = """
from typing import TypeVar, assert_type

from twisted.internet.defer import Deferred

from madkv import AsyncClient, BlockingClient, DeferredTransaction, Job, TwistedClient, TwistedLock

T = TypeVar("T")

def result_of(deferred: Deferred[T]) -> T:
    raise NotImplementedError

def use(store: BlockingClient) -> None:
    values = store.get_many(["colour"])
    assert_type(values["colour"], bytes | None)
    assert_type(values.get("colour"), bytes | None)
    assert_type(list(values), list[bytes])
    plain: dict[bytes, bytes | None] = values
    with store.live_copy(prefix="settings/") as copy:
        assert_type(copy.pairs["settings/colour"], bytes)
        assert_type(copy.pairs.get("settings/colour"), bytes | None)
        assert_type(copy.newer_than(copy.pairs).get("settings/colour", b""), bytes)
        assert_type(dict(copy.pairs), dict[bytes, bytes])

async def use_async(store: AsyncClient | TwistedClient) -> None:
    assert_type((await store.get_many(["colour"]))["colour"], bytes | None)
    async with store.live_copy(prefix="settings/") as copy:
        assert_type((await copy.newer_than(copy.pairs))["settings/colour"], bytes)

def use_blocking(store: BlockingClient) -> None:
    assert_type(store.add("visits"), int)
    assert_type(store.swap("colour", "green"), bytes | None)
    assert_type(store.transact(lambda txn: txn.exists("colour")), bool)
    assert_type(store.lock_waiters("job").waiters[0].value, bytes)
    assert_type(store.queue("jobs").take(), list[Job])
    with store.watch(prefix="jobs/") as watch:
        assert_type(next(watch).key, bytes | None)

async def use_asyncio(store: AsyncClient) -> None:
    async with store as same:
        assert_type(same, AsyncClient)
    assert_type(await store.add("visits"), int)
    assert_type(await store.swap("colour", "green"), bytes | None)
    assert_type(await store.transact(lambda txn: txn.exists("colour")), bool)
    assert_type((await store.lock_waiters("job")).waiters[0].value, bytes)
    assert_type(await store.queue("jobs").take(), list[Job])
    async with store.watch(prefix="jobs/") as watch:
        assert_type((await anext(watch)).key, bytes | None)

async def count(txn: DeferredTransaction, key: str) -> int:
    return len(await txn.keys(prefix=key))

async def serve(lock: TwistedLock) -> str:
    return lock.name.decode()

def use_deferreds(store: TwistedClient) -> None:
    assert_type(store.transact(count, "jobs/"), Deferred[int])
    assert_type(store.lead("leader", serve), Deferred[str])
    assert_type(store.add("visits"), Deferred[int])
    assert_type(store.scan(prefix="jobs/"), Deferred[list[tuple[bytes, bytes]]])
    assert_type(result_of(store.lock("job").acquire()), TwistedLock)
    assert_type(result_of(store.lock("job").run(store.get, "key")), bytes | None)
    assert_type(result_of(store.lease().run(len, "text")), int)
    assert_type(result_of(store.lease().put("key", "value")), None)
    assert_type(result_of(store.queue("jobs").take(2)), list[Job])
    assert_type(result_of(store.keys().collect()), list[bytes])
    assert_type(result_of(store.watch_holder("leader").news()), list[tuple[int, bytes] | None])
    Deferred.fromCoroutine(store.lock("job").release())
"""
"""The types of lookups by `str`, and of the Twisted client's Deferreds, which no example shows in full."""
MISTAKE = "import madkv\nmadkv.BlockingClient().get_many([])[1]\n"
"""A program that both checkers must reject. They would accept it if they could not find MadKV's annotations."""
LONE_BOUNDS = "import madkv\n" + "".join(
    f"""
def use_{kind}(it: madkv.{kind}) -> object:
    lone = it.delete_range("a")  # refused
    unset = it.delete_range("a", None)  # refused
    both = it.delete_range("a", "b")
    named = it.delete_range(start="a")
    return lone, unset, both, named
"""
    for kind in ("AsyncClient", "BlockingClient", "TwistedClient")
)
"""Each client's `delete_range`, with a lone positional bound and with two valid forms."""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with one file for each program."""
    programs = {name: program.code for name, program in current_programs().items()}
    programs |= {"lookups": LOOKUPS, "mistake": MISTAKE, "lone_bounds": LONE_BOUNDS}
    programs |= {path.stem: path.read_text() for path in ROOT.glob("examples/*.py")}
    programs["cron_tac"] = (ROOT / "examples/cron.tac").read_text()
    for path in DOCUMENTS:
        # Blocks marked `py` are fragments, which may continue each other. In api.md they are only signatures, and in
        # controller.md and twisted.md excerpts of the examples.
        fragments = re.findall(r"```py\n(.*?)```", path.read_text(), re.DOTALL)
        if fragments and path.name not in ("api.md", "controller.md", "twisted.md"):
            programs[f"{path.name}-fragments"] = "\n".join(fragments)
    assert len(programs) > 25
    directory = tmp_path_factory.mktemp("examples")
    for name, code in programs.items():
        (directory / (re.sub(r"\W", "_", name) + ".py")).write_text(code)
    return directory


def check(*command: str | Path) -> None:
    """Run a type checker, and assert that it finds only the deliberate mistake and the lone bounds."""
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert set(re.findall(r"(\w+)\.py:.* error:", done.stdout)) == {"mistake", "lone_bounds"}, done.stdout + done.stderr
    flagged = {int(line) for line in re.findall(r"lone_bounds\.py:(\d+).* error:", done.stdout)}
    assert flagged == {number for number, line in enumerate(LONE_BOUNDS.splitlines(), 1) if "refused" in line}


def test_the_examples_pass_mypy(project: Path, mypy_cache: Path) -> None:
    ini = project / "mypy.ini"
    ini.write_text("[mypy]\n[mypy-celery]\nignore_missing_imports = True\n")  # Celery has no annotations.
    options = [f"--config-file={ini}", "--check-untyped-defs", "--follow-imports=silent", f"--cache-dir={mypy_cache}"]
    check(sys.executable, "-m", "mypy", *options, *project.glob("*.py"))


def test_the_examples_pass_pyright(project: Path) -> None:
    """The package's `pyright` command may look for updates, so this runs the bundled program directly."""
    need("node")
    (project / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    program = Path(find_spec("pyright").origin).parent / "dist/index.js"
    check("node", program, "--project", project, "--pythonpath", sys.executable)
