"""How both backends find the store."""

import asyncio
import copy
import time
from pathlib import Path
from unittest import mock

import pytest

from madkv import BlockingClient, InvalidArgument
from madkv.client.coordination import operations
from madkv.contrib import common
from madkv.contrib.django import MadKVCache
from madkv.contrib.limits import AsyncMadKVStorage, MadKVStorage
from tests.certified import Certificates
from tests.processes import ServerProcess


def test_the_default_address_comes_from_the_environment(
    madkv_address: str, madkv_store: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MADKV_ADDRESS", madkv_address)
    monkeypatch.setattr(common, "_clients", {})
    cache, storage = MadKVCache("", {}), MadKVStorage("madkv://")
    assert cache.store is storage.store
    cache.set("key", 1)
    assert madkv_store.get("django//:1:key")


@pytest.mark.gate
def test_backends_connect_with_the_tls_option_and_share_a_client_only_if_it_matches(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path, ["s0"])
    with ServerProcess(*certificates.words("s0")) as server:
        cache = MadKVCache(server.address, {"OPTIONS": {"tls": certificates.of("client")}})
        storage = MadKVStorage(f"madkv://{server.address}", tls=certificates.of("client"))
        assert cache.add("key", 1) and storage.check() and cache.store is storage.store
        assert MadKVStorage(f"madkv://{server.address}", tls=certificates.of_another_ca).store is not cache.store
        cache.store.close()


@pytest.mark.gate
def test_a_backend_created_before_the_fixture_uses_only_the_fixtures_store(request: pytest.FixtureRequest) -> None:
    with ServerProcess() as real, BlockingClient(real.address) as real_store, pytest.MonkeyPatch.context() as patch:
        patch.setenv("MADKV_ADDRESS", real.address)
        cache, storage, async_storage = MadKVCache("", {}), MadKVStorage(), AsyncMadKVStorage()
        cache.set("real", 1)
        storage.incr("real", 60)
        patch.undo()
        before, store = real_store.scan(), request.getfixturevalue("madkv_store")
        cache.clear()
        storage.reset()
        cache.set("test", 1)
        asyncio.run(async_storage.incr("test", 60))
        assert real_store.scan() == before and len(before) == 3
        assert cache.store.scan() == storage.store.scan() == store.scan() != []


def test_a_backend_follows_the_address_again_after_a_monkeypatch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MADKV_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(common, "_clients", {})
    storage = MadKVStorage()
    real = storage.store
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "store", "a mock")
        assert storage.store == "a mock"
    monkeypatch.setenv("MADKV_ADDRESS", "127.0.0.1:2")
    assert isinstance(storage.store, BlockingClient) and storage.store is not real


def test_the_address_is_needed_only_by_the_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MADKV_ADDRESS", raising=False)
    monkeypatch.setattr(common, "_clients", {})
    cache, storage = MadKVCache(None, {"OPTIONS": {"ignore_outages": True}}), MadKVStorage(None)
    for get in (cache.get, storage.get):
        with pytest.raises(InvalidArgument, match="MADKV_ADDRESS"):
            get("key")


def test_an_application_can_assign_its_own_client(madkv_store: BlockingClient, silent_address: str) -> None:
    cache, storage = MadKVCache(silent_address, {}), MadKVStorage(f"madkv://{silent_address}")
    cache.store = storage.store = madkv_store
    assert cache.add("key", 1) and storage.incr("key", 60) == 1
    assert len(madkv_store.scan()) == 3


BACKENDS = pytest.mark.parametrize(
    ("kind", "arguments", "clear"), [(MadKVCache, [{}], "clear"), (MadKVStorage, [], "reset")], ids=["django", "limits"]
)


@BACKENDS
def test_the_store_can_be_patched_and_deleted_like_a_plain_attribute(
    madkv_address: str, kind, arguments, clear
) -> None:
    backend = kind(madkv_address, *arguments)
    own = vars(backend)["store"]
    with mock.patch.object(backend, "store", mock.Mock(["get", "delete_range"], wraps=own)) as patched:
        backend.get("key")
        getattr(backend, clear)()
        assert patched.get.called and patched.delete_range.called
    assert backend.store is own
    copy.copy(backend).store = patched
    assert backend.store is own
    del backend.store
    assert "store" not in vars(backend)


@BACKENDS
def test_a_subclass_can_override_the_store(madkv_address: str, kind, arguments, clear) -> None:
    class Wrapping(kind):
        store = property(lambda self: self.spy, lambda self, client: setattr(self, "spy", mock.Mock(wraps=client)))

    class ReadOnly(kind):
        store = property(lambda self: wrapping.store)

    wrapping = Wrapping(madkv_address, *arguments)
    for backend in (wrapping, ReadOnly(madkv_address, *arguments)):
        wrapping.spy.reset_mock()
        backend.get("key")
        assert wrapping.spy.get.called


def test_clearing_outlasts_the_timeout_while_it_makes_progress(
    madkv_address: str, madkv_store: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each batch takes 40 of the timeout's 60 seconds, on a clock that the test advances."""
    madkv_store.put_many({f"{name}//{number}": "" for name in ("django", "limits") for number in range(3500)})
    monotonic, decode, batches = time.monotonic, operations.decode_deleted, []
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 40 * len(batches))
    monkeypatch.setattr(operations, "decode_deleted", lambda outcome: batches.append(outcome) or decode(outcome))
    monkeypatch.setattr(common, "_clients", {})
    MadKVCache(madkv_address, {"OPTIONS": {"timeout": 60}}).clear()
    assert MadKVStorage(f"madkv://{madkv_address}", timeout=60).reset() == 3500
    assert len(batches) >= 8 and madkv_store.scan() == []
