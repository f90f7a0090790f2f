"""The address cache: useful when it is readable, and harmless when it is not."""

from pathlib import Path

import pytest

from madkv.node.transport.address_cache import AddressCache
from madkv.storage.directory.directory import ADDRESSES_FILE

FOUND = {"m.1": ("kv1", 3666), "s0.1": ("192.0.2.7", 3707), "s0.2": ("::1", 3707)}


def test_addresses_survive_a_restart(tmp_path: Path) -> None:
    cache = AddressCache(tmp_path)
    cache.record(FOUND)
    cache.record({"s0.1": ("192.0.2.8", 3707)})
    again = AddressCache(tmp_path)
    assert again == {**FOUND, "s0.1": ("192.0.2.8", 3707)}
    assert (again.of("m"), len(again.of("s0")), again.of("s1")) == ([("kv1", 3666)], 2, [])


def test_a_host_name_is_erased_only_by_another_name(tmp_path: Path) -> None:
    for address, candidates in (
        ("kv1", ["kv1"]),
        ("192.0.2.7", ["192.0.2.7", "kv1"]),
        ("2001:db8::7", ["2001:db8::7", "kv1"]),
        ("kv9", ["kv9"]),
    ):
        AddressCache(tmp_path).record({"m.1": (address, 3777)})
        assert [host for host, _ in AddressCache(tmp_path).candidates("m.1")] == candidates


def test_recording_does_not_wait_for_the_disk(tmp_path: Path) -> None:
    """Threads write the file, and may run in any order."""
    cache, threads = AddressCache(tmp_path), []
    cache.write_in_background(threads.append)
    cache.record(FOUND)
    cache.record({"s0.1": ("192.0.2.8", 3707)})
    assert list(tmp_path.iterdir()) == []
    for write in reversed(threads):
        write()
    assert AddressCache(tmp_path) == cache


def test_a_copied_cluster_ignores_the_original_addresses(tmp_path: Path) -> None:
    """The copy's nodes have different addresses on their command lines."""
    AddressCache(tmp_path, "kv0:3666").record(FOUND)
    assert AddressCache(tmp_path, "trial0:3666") == {}
    assert AddressCache(tmp_path, "kv0:3666") == FOUND


def test_unchanged_addresses_are_not_rewritten(tmp_path: Path) -> None:
    cache = AddressCache(tmp_path)
    cache.record(FOUND)
    (tmp_path / ADDRESSES_FILE).unlink()
    cache.record({"m.1": FOUND["m.1"]})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "text", [b"", b"arguments \n\xff\n", b"arguments \ns0.1\n\ns0.1 \ns0.1 nowhere\n= =\n", b"\0" * 100]
)
def test_garbage_is_ignored(tmp_path: Path, text: bytes) -> None:
    (tmp_path / ADDRESSES_FILE).write_bytes(text)
    assert AddressCache(tmp_path) == {}


def test_a_write_failure_is_not_fatal(tmp_path: Path) -> None:
    cache = AddressCache(tmp_path / "missing")
    cache.record(FOUND)
    assert cache == FOUND
