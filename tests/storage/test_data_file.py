"""Which failed commits count as a full disk."""

import errno
from pathlib import Path

import lmdb
import pytest

from madkv.limits import MIB
from madkv.storage.data_file import DataFile
from madkv.storage.records import DiskFull, StoreFailed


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
