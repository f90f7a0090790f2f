"""`madkv backup`: writes a consistent snapshot of a running cluster to a file. Also verifies such files."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from madkv import __version__
from madkv.console import Progress, fail, run, say, tell
from madkv.errors import MadKVError
from madkv.operate.backup_file import BackupWriter, NotABackup, Summary, verify
from madkv.operate.consistent_read import MOVED, read_all
from madkv.operate.groups import RESTORING_PREFIX, Groups, now
from madkv.status.health import size
from madkv.wire.codec import Pair

SOUND, DAMAGED, NOT_CHECKED = 0, 1, 2
_RESTORING_END = RESTORING_PREFIX + b"\xff"


def backup(path: Path, managers: str, force: bool = False) -> int:
    """Write a backup, and print its summary.

    Return the exit status, as `run` does. The file is created only on success.
    """

    def work() -> str:
        with BackupWriter(path, force=force) as writer:
            return "\n".join([*lines(_copy(writer, managers)), f"{path}: written"])

    return run("backup", work)


def _copy(writer: BackupWriter, managers: str) -> Summary:
    groups, progress = Groups(managers), Progress()

    def take(pairs: list[Pair]) -> None:
        if pairs and pairs[0][0] < _RESTORING_END and any(key.startswith(RESTORING_PREFIX) for key, _ in pairs):
            raise MadKVError("a restore into this cluster is not complete: `madkv restore --resume` completes it")
        writer.page(pairs)
        if progress.is_due():
            tell(f"s{len(writer.summary.points)}: {writer.pairs:,} pairs, {size(writer.data_bytes)}")

    began = now()
    read_all(groups, writer, lambda: writer.begin(groups.map.cluster, groups.map.epoch, began, __version__), take)
    if writer.summary.gap is not None:
        raise MadKVError(MOVED)
    return writer.finish()


def byte_progress(what: str) -> Callable[[int, int], None]:
    """Return a callback that reports progress through a file in bytes."""
    progress = Progress()

    def report(done: int, total: int) -> None:
        if progress.is_due():
            tell(f"{what}: {size(done)} of {size(total)}")

    return report


def check_backup(path: Path, as_json: bool = False) -> int:
    """Verify a backup, and print its summary or describe the damage. Return SOUND, DAMAGED or NOT_CHECKED."""
    try:
        summary = verify(path, byte_progress("read"))
    except (NotABackup, OSError) as error:
        return fail("check", error, NOT_CHECKED)
    except MadKVError as error:
        found = {"backup": str(path), "sound": False, "damage": str(error)}
        say(json.dumps(found, indent=2) if as_json else str(error))
        return DAMAGED
    output = json.dumps(facts(path, summary), indent=2) if as_json else "\n".join([*lines(summary), f"{path}: sound"])
    return SOUND if say(output) else NOT_CHECKED


def lines(summary: Summary) -> list[str]:
    """Format the summary of a backup."""
    output = [f"backup  of cluster {summary.cluster}, begun at {summary.began} with MadKV {summary.version}"]
    for point, pairs, size_bytes in summary.points:
        output.append(
            f"{point.group.ljust(6)}  {pairs:,} pairs, {size(size_bytes)}, as of entry {point.index} of term "
            f"{point.term}, at {point.time}"
        )
    if len({point.time for point, _, _ in summary.points}) > 1:
        output.append("note    an earlier version took part: each partition is as of its own moment")
    return [*output, f"pairs   {summary.pairs:,}, {size(summary.data_bytes)}", f"sha256  {summary.sha256}"]


def facts(path: Path, summary: Summary) -> dict[str, Any]:
    """Return the summary as the JSON object that docs/operations.md describes."""
    return {
        "backup": str(path),
        "cluster": summary.cluster,
        "epoch": summary.epoch,
        "began": summary.began,
        "version": summary.version,
        "groups": [
            {**point.facts(), "pairs": pairs, "bytes": size_bytes} for point, pairs, size_bytes in summary.points
        ],
        "pairs": summary.pairs,
        "bytes": summary.data_bytes,
        "sha256": summary.sha256,
        "sound": True,
    }
