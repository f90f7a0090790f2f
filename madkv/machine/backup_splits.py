"""`madkv start --like`: chooses split keys that divide the keys of a backup equally.

The file is read once, and only an evenly spaced sample of its keys is kept. The result depends on the file alone.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path

from madkv.errors import Rejected
from madkv.model.ranges import RESTORING_PREFIX
from madkv.operate.backups.backup import byte_progress
from madkv.operate.backups.backup_file import BackupReader
from madkv.system.console import clear_progress

SAMPLE_KEYS_MAX = 1 << 15
"""The sample is halved when it grows beyond this. A split is then off by at most 1/16,384 of all keys per group."""


async def splits_like(path: Path, partitions: int, pause: Callable[[], Awaitable[object]]) -> tuple[bytes, ...]:
    """Return the split keys. `pause` is awaited after each page, so that a signal can stop the start.

    Raises NotABackup, DamagedBackup, OSError, and Rejected if the backup has fewer keys than partitions.
    """
    reader, report, total = BackupReader(path), byte_progress("--like: read"), path.stat().st_size
    sample: list[bytes] = []
    count, stride = 0, 1
    for page in reader.pages():
        # A split among the markers of a restore would divide them between two partitions.
        keys = [key for key, _, _ in page if not key.startswith(RESTORING_PREFIX)]
        sample += keys[-count % stride :: stride]
        count += len(keys)
        while len(sample) > SAMPLE_KEYS_MAX:
            sample, stride = sample[::2], 2 * stride
        report(reader.position, total)
        await pause()
    clear_progress()
    if count < partitions:
        raise Rejected(
            f"--like: {path} has {count} key{'s' * (count != 1)}, too few for {partitions} partitions: omit --like, or "
            "replace it with --splits"
        )
    sample.sort()  # Only each group's keys are sorted, and the groups' ranges may interleave.
    ranks = [len(sample) * partition // partitions for partition in range(1, partitions)]
    return tuple(_separator(sample[rank - 1], sample[rank]) for rank in ranks)


def _separator(lower: bytes, key: bytes) -> bytes:
    """Return the shortest prefix of `key` that sorts after `lower` and ends with a whole UTF-8 character.

    Any client can read the split keys, so they should reveal little.
    """
    length = next(length for length in range(1, len(key) + 1) if key[:length] > lower)
    while length < len(key) and key[length] & 0xC0 == 0x80:
        length += 1
    return key[:length]
