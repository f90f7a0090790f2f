"""`madkv backup`: copies a running cluster to a file, as of one moment. Also checks such files."""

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
_BEHIND_RESTORING = RESTORING_PREFIX + b"\xff"


def backup(path: Path, managers: str, force: bool = False) -> int:
    """Write a backup and print what is in it.

    Return the exit status, as `run` does. If it is not 0, there is no new file.
    """

    def work() -> str:
        with BackupWriter(path, force=force) as writer:
            return "\n".join([*lines(_copy(writer, managers)), f"{path}: written"])

    return run("backup", work)


def _copy(writer: BackupWriter, managers: str) -> Summary:
    groups, progress = Groups(managers), Progress()

    def take(pairs: list[Pair]) -> None:
        if pairs and pairs[0][0] < _BEHIND_RESTORING and any(key.startswith(RESTORING_PREFIX) for key, _ in pairs):
            raise MadKVError("a restore into this cluster is not complete: `madkv restore --resume` completes it")
        writer.page(pairs)
        if progress.is_due():
            tell(f"s{len(writer.summary.points)}: {writer.pairs:,} pairs, {size(writer.data_bytes)}")

    began = now()
    read_all(groups, writer, lambda: writer.begin(groups.map.cluster, groups.map.epoch, began, __version__), take)
    if writer.summary.gap is not None:
        raise MadKVError(MOVED)
    return writer.finish()


def telling_bytes(what: str) -> Callable[[int, int], None]:
    """Return a function that reports progress by the bytes of a file."""
    progress = Progress()

    def report(done: int, total: int) -> None:
        if progress.is_due():
            tell(f"{what}: {size(done)} of {size(total)}")

    return report


def check_backup(path: Path, as_json: bool = False) -> int:
    """Read a backup, and print what is in it or what is wrong. Return SOUND, DAMAGED or NOT_CHECKED."""
    try:
        summary = verify(path, telling_bytes("read"))
    except (NotABackup, OSError) as error:
        return fail("check", error, NOT_CHECKED)
    except MadKVError as error:
        found = {"backup": str(path), "sound": False, "damage": str(error)}
        say(json.dumps(found, indent=2) if as_json else str(error))
        return DAMAGED
    told = json.dumps(facts(path, summary), indent=2) if as_json else "\n".join([*lines(summary), f"{path}: sound"])
    return SOUND if say(told) else NOT_CHECKED


def lines(summary: Summary) -> list[str]:
    """Return lines that say what a backup contains."""
    told = [f"backup  of cluster {summary.cluster}, begun at {summary.began} with MadKV {summary.version}"]
    for point, pairs, size_bytes in summary.points:
        told.append(
            f"{point.group.ljust(6)}  {pairs:,} pairs, {size(size_bytes)}, as of entry {point.index} of term "
            f"{point.term}, at {point.time}"
        )
    if len({point.time for point, _, _ in summary.points}) > 1:
        told.append("note    an earlier version took part: each partition is as of its own moment")
    return [*told, f"pairs   {summary.pairs:,}, {size(summary.data_bytes)}", f"sha256  {summary.sha256}"]


def facts(path: Path, summary: Summary) -> dict[str, Any]:
    """Return the same as the JSON object that docs/operations.md describes."""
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
