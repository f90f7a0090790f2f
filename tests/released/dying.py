"""Run `madkv` or twistd, and kill it with SIGKILL at the critical points of a first start on an old directory.

    python -m tests.released.dying MARKS madkv|twistd ARGUMENT...

Each point kills once for each node, and leaves a file in the directory MARKS. So repeated starts get further each time.
"""

import os
import signal
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import attrs
from twisted.scripts import twistd

from madkv import cli
from madkv.levels import FLOOR, decode_raise
from madkv.raft.messages import EntryKind
from madkv.replica.disk_work import DiskWork
from madkv.storage.durable import DurableStorage
from tests.processes import Process
from tests.waiting import wait_until

POINTS = {"layout-raised", "before-level", "after-level", "in-flush", "after-flush"}


def install(marks: Path) -> None:
    """Make this process die at each of POINTS that has no mark yet."""
    raise_layout, write, flush_writer = DurableStorage._raise_layout, DurableStorage.write, DurableStorage._flush_writer
    set_up = DiskWork.__attrs_post_init__
    writing = threading.RLock()

    def die(store: DurableStorage, point: str) -> None:
        if not (mark := marks / f"{store.identity.node}.{point}").exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def raise_layout_and_die(store: DurableStorage, level: int) -> None:
        with writing:
            raise_layout(store, level)
            die(store, "layout-raised")

    def write_and_die(store: DurableStorage, batch: Any) -> None:
        has_level = FLOOR in [decode_raise(each.payload)[0] for each in batch.entries if each.kind is EntryKind.LEVEL]
        with writing:  # Otherwise another node could die between this one's commit and its mark.
            if has_level:
                die(store, "before-level")
            write(store, batch)
            if has_level:
                die(store, "after-level")
            if batch.applied_index is not None:
                die(store, "after-flush")

    def flush_and_die(store: DurableStorage, *arguments: Any) -> Any:
        def write_flush(*changes: Any) -> Any:
            journal = writer.write(*changes)
            die(store, "in-flush")  # The transaction is not committed yet.
            return journal

        writer = flush_writer(store, *arguments)
        return SimpleNamespace(write=write_flush, merge=writer.merge)

    def flush_at_once(work: DiskWork) -> None:
        work._tuning = attrs.evolve(work._tuning, flush_writes=1)
        set_up(work)

    DurableStorage._raise_layout = raise_layout_and_die  # type: ignore[assignment]
    DurableStorage.write = write_and_die  # type: ignore[assignment]
    DurableStorage._flush_writer = flush_and_die  # type: ignore[assignment]
    DiskWork.__attrs_post_init__ = flush_at_once  # type: ignore[assignment]


def command(marks: Path, program: str) -> list[str]:
    """Return the words that replace `madkv` or `twistd`."""
    return [sys.executable, "-m", "tests.released.dying", str(marks), program]


def start_until_all_are_reached(words: list[str], marks: Path, node: str) -> None:
    """Repeat a start that begins with `command`, until `node` has died at each of POINTS."""
    while missing := POINTS - {mark.suffix[1:] for mark in marks.glob(f"{node}.*")}:
        with Process(words) as process:
            wait_until(lambda: not process.is_running, lambda: f"it does not reach {missing}:\n{process.output}")
            assert process.wait() == -signal.SIGKILL, process.output


if __name__ == "__main__":
    install(Path(sys.argv[1]))
    del sys.argv[:2]
    sys.exit(cli.main(sys.argv[1:]) if sys.argv[0] == "madkv" else twistd.run())
