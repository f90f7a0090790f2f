"""Which failed commits count as a full disk."""

import errno
import fcntl
import os
from pathlib import Path

import lmdb
import pytest

from madkv.limits import MIB
from madkv.storage.data_file import DataFile
from madkv.storage.records import DiskFull, StoreFailed
from madkv.storage.views import reading
from tests.needs import need_linux


@pytest.mark.parametrize("is_over_quota", [False, True])
def test_a_short_write_may_be_retried_only_if_space_has_run_out(
    is_over_quota: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(*_: object, **__: object) -> None:
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    short_write = lmdb.Error("mdb_txn_commit: Input/output error")
    vars(short_write)["code"] = errno.EIO
    file = DataFile(tmp_path, sync=False)
    if is_over_quota:
        monkeypatch.setattr("madkv.storage.data_file.reserve", deny)
    file.keep_allocated(MIB)
    with file.environment, pytest.raises(StoreFailed) as raised, file.commit():
        raise short_write
    assert isinstance(raised.value, DiskFull) == is_over_quota


def meta_descriptor(path: Path) -> int:
    """LMDB writes its meta pages through a descriptor of their own, which syncs each write."""
    opened = [int(link.name) for link in Path("/proc/self/fd").iterdir() if link.exists() and link.samefile(path)]
    (descriptor,) = (each for each in opened if fcntl.fcntl(each, fcntl.F_GETFL) & os.O_DSYNC)
    return descriptor


def test_a_failed_write_of_the_meta_page_is_neither_damage_nor_a_commit_to_retry(tmp_path: Path) -> None:
    need_linux("/dev/full")
    file = DataFile(tmp_path, sync=True)
    with file.environment, open("/dev/full", "wb") as full:
        with file.commit() as txn:
            txn.put(b"key", b"acknowledged")
        os.dup2(full.fileno(), meta_descriptor(file.path))
        with pytest.raises(StoreFailed) as raised, file.commit() as txn:
            txn.put(b"key", b"late")
        assert not isinstance(raised.value, DiskFull)
        with pytest.raises(StoreFailed, match="an earlier commit failed"), reading(file.path):
            file.environment.begin()
    with DataFile(tmp_path, sync=True).environment as environment, environment.begin() as txn:
        assert txn.get(b"key") == b"acknowledged"
