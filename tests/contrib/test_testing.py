"""An application's tests never reach its real store, whether pytest, `unittest` or Django runs them."""

import asyncio
import copy
import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]

from madkv import AsyncClient, BlockingClient
from madkv.client.certificates import VARIABLES
from madkv.client.isolation import as_default
from tests.certified import Certificates
from tests.client.cluster_in_process import FACES, ClientOf
from tests.processes import ROOT, ServerProcess, pytest_command

SHOP = """
import atexit, madkv

store = madkv.BlockingClient(timeout=30)

def reset():
    store.delete_range(prefix="orders/")
    return store.add("resets")
"""
PYTEST = """
import shop

def test_reset(madkv_store):
    assert shop.reset() == 1 and madkv_store.get("resets") == b"1"

def test_without_the_fixture():
    assert shop.store.get("orders/1") == b"paid"
"""
POOLS = """
import multiprocessing, shop
from concurrent.futures import ProcessPoolExecutor

def in_child(function):
    with ProcessPoolExecutor(1) as pool:
        return pool.submit(function).result()

def test_that_starts_the_fork_server():
    assert in_child(int) == 0

def test_reset(madkv_store):
    assert in_child(shop.reset) == 1 and madkv_store.get("resets") == b"1"

def test_afterwards():
    assert multiprocessing.get_start_method() == "forkserver"

def test_that_chooses_a_method(madkv_store):
    multiprocessing.set_start_method("fork", force=True)

def test_that_relies_on_it():
    assert multiprocessing.get_start_method() == "fork"
"""
CASE = """
import shop, unittest
from madkv.contrib.testing import StoreTestCase

class {name}(StoreTestCase, {base}):
    def test_one(self):
        self.assertEqual((shop.reset(), self.store.get("resets")), (1, b"1"))

    test_two = test_one
"""
SETTINGS = """
import shop

SECRET_KEY = "test"
CACHES = {"default": {"BACKEND": "madkv.contrib.django.MadKVCache"}}
TEST_RUNNER = "madkv.contrib.django_testing.TestRunner"
"""
PLAIN_DJANGO = """
import shop
from django.core.cache import cache
from django.test import SimpleTestCase

class Plain(SimpleTestCase):
    def test_it(self):
        shop.reset()
        cache.set("key", "value")
"""


@pytest.fixture(scope="module")
def secure_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The environment that names a server with TLS."""
    certificates = Certificates(tmp_path_factory.mktemp("certificates"), ["s0"])
    files = certificates.of("client")
    with ServerProcess(*certificates.words("s0")) as server:
        paths = files.ca, files.certificate, files.key
        yield {"MADKV_ADDRESS": server.address, **dict(zip(VARIABLES, paths, strict=True))}


@pytest.fixture
def real(secure_server: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockingClient]:
    """A client with its own address, of the store that the environment names."""
    for name, value in secure_server.items():
        monkeypatch.setenv(name, value)
    with BlockingClient(os.environ["MADKV_ADDRESS"]) as store:
        store.delete_range(start=b"")
        store.put("orders/1", "paid")
        yield store
        assert store.scan() == [(b"orders/1", b"paid")]


@FACES
@pytest_twisted.ensureDeferred
async def test_a_client_without_an_address_follows_the_tests_and_returns(
    face: str, real: BlockingClient, server: ServerProcess
) -> None:
    with as_default(server.address), BlockingClient() as test_store:
        test_store.delete_range(prefix="orders/")
    async with ClientOf(face) as store:
        for count in 1, 2:
            assert await store.get("orders/1") == b"paid"
            with as_default(server.address):
                assert await store.add("orders/1") == count
                assert real.get("orders/1") == b"paid"
                if count == 2:
                    await store.close()


def test_a_lock_of_the_real_store_survives_a_test(real: BlockingClient, server: ServerProcess) -> None:
    with BlockingClient() as store, store.lock("job") as lock:
        with as_default(server.address), store.lock("job", wait=0):
            store.close()
        assert real.lock_holder("job") == (lock.token, b"")


@pytest.mark.parametrize("kind", [BlockingClient, AsyncClient])
def test_copies_follow_the_tests_too(kind: Any, real: BlockingClient, server: ServerProcess) -> None:
    def address_of(client: Any) -> str:
        result = client.get("where")
        return "test" if (asyncio.run(result) if kind is AsyncClient else result) else "real"

    original = kind()
    pickled, earlier = pickle.dumps(original), copy.copy(original)
    with as_default(server.address), BlockingClient() as store:
        store.put("where", "test")
        clients = [earlier, pickle.loads(pickled), pickle.loads(pickle.dumps(original))]
        assert list(map(address_of, clients)) == ["test", "test", "test"]
    assert list(map(address_of, clients)) == ["real", "real", "test"]


def run_in(project: Path, *command: str | Path, **files: str) -> str:
    """Run the tests of an application that creates its client at import, and return their output."""
    for name, text in {"shop": SHOP, **files}.items():
        (project / f"{name}.py").write_text(text)
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.gate
def test_pytest_redirects_a_client_that_was_created_at_import(real: BlockingClient, tmp_path: Path) -> None:
    assert "2 passed" in run_in(tmp_path, *pytest_command(tmp_path, PYTEST))


@pytest.mark.slow
def test_pytest_redirects_the_children_of_multiprocessing(real: BlockingClient, tmp_path: Path) -> None:
    assert "5 passed" in run_in(tmp_path, *pytest_command(tmp_path, POOLS))


@pytest.mark.slow
def test_unittest_redirects_it_also_in_exit_handlers(real: BlockingClient, tmp_path: Path) -> None:
    case = CASE.format(name="Async", base="unittest.IsolatedAsyncioTestCase")
    shop = SHOP + "atexit.register(lambda: print('at exit:', reset()))"
    output = run_in(tmp_path, sys.executable, "-W", "error", "-m", "unittest", test_shop=case, shop=shop)
    assert "Ran 2 tests" in output and "at exit: 2" in output and "Exception" not in output


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["1", "3"])
def test_djangos_runner_redirects_all_tests(real: BlockingClient, tmp_path: Path, workers: str) -> None:
    cases = PLAIN_DJANGO + "".join(CASE.format(name=name, base="SimpleTestCase") for name in ("First", "Second"))
    command = sys.executable, "-m", "django", "test", "--settings", "settings", "--parallel", workers
    assert "Ran 5 tests" in run_in(tmp_path, *command, settings=SETTINGS, test_shop=cases)


def test_a_fixture_returns_the_clients_to_the_server_of_an_earlier_test_case() -> None:
    with as_default("127.0.0.1:1"):
        store = BlockingClient()
        with as_default("127.0.0.1:2"):
            assert os.environ["MADKV_ADDRESS"] == store._server == "127.0.0.1:2"
        assert os.environ["MADKV_ADDRESS"] == store._server == "127.0.0.1:1"
