"""Run a server with a simulated slow disk: `python -m tools.bench.slowed MICROSECONDS PROGRAM [ARGUMENT]...`.

Every storage commit is delayed by that long. Like a real sync, the delay blocks the committing thread, releases the
GIL, and precedes the completion callback.
"""

import runpy
import sys
import time

from madkv.storage.batch import Batch
from madkv.storage.durable import DurableStorage


def slow_down(seconds: float) -> None:
    """Delay every subsequent commit in this process."""
    write = DurableStorage.write

    def slow_write(storage: DurableStorage, batch: Batch) -> None:
        write(storage, batch)
        time.sleep(seconds)

    DurableStorage.write = slow_write  # type: ignore[assignment, method-assign]


def main() -> None:
    """Install the delay and run the program in this process."""
    _, microseconds, *program = sys.argv
    slow_down(int(microseconds) / 1e6)
    sys.argv = program
    runpy.run_path(program[0], run_name="__main__")


if __name__ == "__main__":
    main()
