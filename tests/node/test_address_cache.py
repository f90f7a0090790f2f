"""The file with the addresses of other nodes: it helps if it can be read, and does no harm if not."""

from pathlib import Path

import pytest

from madkv.node.address_cache import AddressCache
from madkv.storage.directory import ADDRESSES_FILE

FOUND = {"m.1": ("kv1", 3666), "s0.1": ("192.0.2.7", 3707), "s0.2": ("::1", 3707)}


def test_they_are_there_after_a_restart(tmp_path: Path) -> None:
    hints = AddressCache(tmp_path)
    hints.note(FOUND)
    hints.note({"s0.1": ("192.0.2.8", 3707)})
    again = AddressCache(tmp_path)
    assert again == {**FOUND, "s0.1": ("192.0.2.8", 3707)}
    assert (again.of("m"), len(again.of("s0")), again.of("s1")) == ([("kv1", 3666)], 2, [])


def test_nothing_waits_for_a_slow_disk(tmp_path: Path) -> None:
    """Threads write the file, in any order."""
    hints, threads = AddressCache(tmp_path), []
    hints.run = threads.append
    hints.note(FOUND)
    hints.note({"s0.1": ("192.0.2.8", 3707)})
    assert list(tmp_path.iterdir()) == []
    for write in reversed(threads):
        write()
    assert AddressCache(tmp_path) == hints


def test_they_do_not_lead_a_copy_of_a_cluster_to_the_first_one(tmp_path: Path) -> None:
    """Its nodes have other addresses in their arguments."""
    AddressCache(tmp_path, "kv0:3666").note(FOUND)
    assert AddressCache(tmp_path, "trial0:3666") == {}
    assert AddressCache(tmp_path, "kv0:3666") == FOUND


def test_what_is_known_is_not_written_again(tmp_path: Path) -> None:
    hints = AddressCache(tmp_path)
    hints.note(FOUND)
    (tmp_path / ADDRESSES_FILE).unlink()
    hints.note({"m.1": FOUND["m.1"]})
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "text", [b"", b"arguments \n\xff\n", b"arguments \ns0.1\n\ns0.1 \ns0.1 nowhere\n= =\n", b"\0" * 100]
)
def test_garbage_is_no_hint(tmp_path: Path, text: bytes) -> None:
    (tmp_path / ADDRESSES_FILE).write_bytes(text)
    assert AddressCache(tmp_path) == {}


def test_a_disk_that_takes_nothing_ends_no_node(tmp_path: Path) -> None:
    hints = AddressCache(tmp_path / "missing")
    hints.note(FOUND)
    assert hints == FOUND
