"""Writes a small backup file without a store."""

from pathlib import Path

from madkv.model.ranges import KeyRange
from madkv.operate.backups.backup_file import BackupPoint, BackupReader, BackupWriter, Record, Summary

LOW = BackupPoint("s0", (KeyRange(b"", b"k"),), 17, 3, "2026-01-02T03:04:05.678+00:00")
HIGH = BackupPoint("s1", (KeyRange(b"k", b"\xff"), KeyRange(b"\xff", None)), 5, 1, "2026-01-02T03:04:06.000+00:00", 9)
PAIRS: dict[str, list[list[Record]]] = {
    "s0": [[(b"a", b"", 0), (b"b\0", b"value", 0)], [(b"j", b"x" * 2000, 0)]],
    "s1": [[(b"k", b"1", 0), (b"\xff", b"2", 2**38)]],
}


def write(
    path: Path, points: tuple[BackupPoint, ...] = (LOW, HIGH), *, force: bool = False, ttls: bool = True
) -> Summary:
    with BackupWriter(path, force=force) as writer:
        writer.begin("c0ffee", 4, "2026-01-02T03:04:05.000+00:00", "0.1.0")
        for point in points:
            writer.begin_group(point)
            for page in PAIRS[point.group]:
                writer.page([record for record in page if ttls or not record[2]])
            writer.end_group()
        return writer.finish()


def verify(path: Path) -> Summary:
    """Verify a backup file, and return its summary."""
    return BackupReader(path).verify(lambda done, total: None)
