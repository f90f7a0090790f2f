"""How both backends find the store."""

from pathlib import Path

import pytest

from madkv import BlockingClient
from madkv.contrib import common
from madkv.contrib.django import MadKVCache
from madkv.contrib.limits import MadKVStorage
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


def test_the_tls_option(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path, ["s0"])
    with ServerProcess(*certificates.words("s0")) as server:
        cache = MadKVCache(server.address, {"OPTIONS": {"tls": certificates.of("client")}})
        storage = MadKVStorage(f"madkv://{server.address}", tls=certificates.of("client"))
        assert cache.add("key", 1) and storage.check() and cache.store is storage.store
        assert MadKVStorage(f"madkv://{server.address}", tls=certificates.of_another_ca).store is not cache.store
        cache.store.close()
