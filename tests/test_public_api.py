"""`import madkv` exports the clients, their errors and their types, and loads each lazily."""

import pydoc
import subprocess
import sys
from pathlib import Path

import pytest

import madkv
from tests.processes import ROOT

PROGRAM = """
from madkv import AsyncClient, BlockingClient, Change, Lock, MadKVError, Transaction, TwistedClient
from madkv import BlockingKlient  # type: ignore[attr-defined]

def move(txn: Transaction) -> None:
    txn.put(b"to", b"1")

async def read(txn: Transaction) -> None:
    await txn.get(b"key")

def use(blocking: BlockingClient, twisted: TwistedClient) -> bytes | None:
    held: Lock = blocking.lock(b"name")
    change: Change = next(iter(blocking.watch(prefix=b"a")))
    blocking.transact(move)
    blocking.get(1)  # type: ignore[arg-type]
    versioned: tuple[bytes, bytes, int] = next(blocking.pairs(versions=True))
    pair: tuple[bytes, bytes] = next(blocking.pairs())
    previous: bytes | None = next(blocking.watch(after=change.position).diffs()).previous
    blocking.follow("name", lambda txn, change: txn.put_next("log/", str(change.version)))
    twisted.transact(lambda txn: txn.get(b"key"))
    return blocking.get(b"key")

async def use_async(store: AsyncClient) -> Lock:
    try:
        await store.transact(read)
    except MadKVError:
        pass
    return store.lock(b"name")
"""


def test_every_public_name_is_the_class_of_that_name() -> None:
    assert {"AsyncClient", "BlockingClient", "TwistedClient", "Transaction", "Lock", "Change"} <= set(madkv.__all__)
    assert [getattr(madkv, name).__name__ for name in madkv.__all__] == madkv.__all__
    assert set(madkv.__all__) <= set(dir(madkv))


@pytest.mark.parametrize("base", ["Transaction", "Lock", "Lease", "Semaphore", "LiveCopy"])
def test_one_type_annotates_the_objects_of_all_clients(base: str) -> None:
    kinds = [getattr(madkv, prefix + base) for prefix in ("Blocking", "Async")]
    assert all(issubclass(kind, getattr(madkv, base)) for kind in kinds)


def test_an_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="has no attribute 'Blocking'"):
        _ = madkv.Blocking


def test_help_documents_the_clients() -> None:
    text = pydoc.render_doc(madkv, renderer=pydoc.plaintext)
    assert "class BlockingClient" in text and "compare_and_swap" in text


@pytest.mark.parametrize(
    ("statement", "unwanted"),
    [
        ("import madkv", "madkv.errors madkv.client typing"),
        ("from madkv import BlockingClient, MadKVError", "asyncio ssl twisted"),
        ("from madkv import AsyncClient, Change, Lock, Transaction", "twisted madkv.client.blocking"),
    ],
)
def test_only_the_requested_names_are_imported(statement: str, unwanted: str) -> None:
    command = [sys.executable, "-E", "-S", "-c", f"{statement}; import sys; print(*sys.modules)"]
    loaded = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    assert "madkv" in loaded and not set(unwanted.split()) & set(loaded)


@pytest.mark.slow
def test_mypy_checks_programs_that_use_the_public_names(tmp_path: Path, mypy_cache: Path) -> None:
    """Strict mode also fails on an unused `type: ignore`, so the two mistakes in the program must be detected."""
    (tmp_path / "program.py").write_text(PROGRAM)
    options = ["--strict", "--config-file=", "--follow-imports=silent", f"--cache-dir={mypy_cache}"]
    command = [sys.executable, "-m", "mypy", *options, tmp_path / "program.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
