"""`madkv restore` reads a backup once more for its TTLs only if a partition might refuse them."""

from pathlib import Path
from typing import Any

import pytest

from madkv.limits import EXPIRY_SECONDS_MAX
from madkv.model.node_id import NodeId
from madkv.model.ranges import KeyRange
from madkv.operate.backups.backup_file import BackupPoint, BackupWriter
from madkv.operate.backups.restore import _may_refuse_ttls
from tests.operate.sample_backup import verify

ROOMY = {"expiring_keys_max": 2}


@pytest.mark.parametrize(
    ("second", "ttl_ms", "may_refuse"),
    [
        (ROOMY, 1000, False),
        (ROOMY, 1000 * EXPIRY_SECONDS_MAX + 1, True),
        (ROOMY | {"expiring_keys_max": 1}, 1000, True),
        (None, 1000, True),
    ],
)
def test_ttls_need_no_check_if_each_partition_could_take_them_all(
    tmp_path: Path, second: Any, ttl_ms: int, may_refuse: bool
) -> None:
    with BackupWriter(tmp_path / "file", force=False) as writer:
        writer.begin("c0ffee", 1, "", "")
        writer.begin_group(BackupPoint("s0", (KeyRange(),), 1, 1, ""))
        writer.page([(b"a", b"", ttl_ms)])
        writer.page([(b"b", b"", 1), (b"c", b"", 0)])
        writer.end_group()
        writer.finish()
    statuses: Any = {NodeId(0, 0): ROOMY, NodeId(1, 0): second}
    assert _may_refuse_ttls(verify(tmp_path / "file"), statuses, 2) is may_refuse
