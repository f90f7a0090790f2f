"""Apply each known mutation to a copy of the project, and print which check catches it.

    ./justw sim::mutations [--list] [SUBSTRING ...]          also: python -m tools.mutations ...

The mutations are in tools/mutations/lists. Substrings such as `raft:` select them by name or title. The exit status is
1 if a mutation survives or no longer applies.
"""

import os
import queue
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.entry_point import run_tool
from tools.common.options import Parser
from tools.common.transcript import Progress, duration
from tools.mutations.catalogue import Entry, entries
from tools.mutations.mutation import CheckError, MutationSuite, Verdict, cancel_checks, copy_project


def choose(parts: Sequence[str]) -> list[str]:
    """Return the mutations whose name or title contains one of `parts`. Raises LookupError if one matches nothing."""
    titles = {name: suite.title_of(mutation) for name, (suite, mutation) in entries().items()}
    chosen: set[str] = set()
    for part in parts:
        found = {name for name, title in titles.items() if part in name or part in title}
        if not found:
            raise LookupError(f"no mutation has {part!r} in its name; --list prints the names")
        chosen |= found
    return [name for name in titles if name in chosen or not parts]


@contextmanager
def _borrowed(copies: queue.SimpleQueue[Path]) -> Iterator[Path]:
    """Lend out a copy of the project that no other thread uses."""
    copy = copies.get()
    try:
        yield copy
    finally:
        copies.put(copy)


def verdicts(chosen: Sequence[Entry], progress: Progress) -> Iterator[Verdict]:
    """Yield the verdict for each mutation in order, running one per core."""
    cores = os.cpu_count() or 1
    done = 0
    with tempfile.TemporaryDirectory(prefix="madkv-mutations-") as directory:
        copies: queue.SimpleQueue[Path] = queue.SimpleQueue()
        for number in range(cores):
            copy = Path(directory) / str(number)
            copy.mkdir()
            copy_project(copy)
            copies.put(copy)

        def check_baseline(suite: MutationSuite) -> None:
            with _borrowed(copies) as copy:
                if failed := suite.run_tests(copy):
                    raise CheckError(f"fails without any mutation: {failed}")

        def judge(entry: Entry) -> Verdict:
            nonlocal done
            suite, mutation = entry
            with _borrowed(copies) as copy:
                verdict = suite.judge(copy, mutation)
            done += 1
            left = duration((time.monotonic() - started) / done * (len(chosen) - done))
            progress.show(f"{done} of {len(chosen)} mutations done, about {left} left; last: {mutation[0]}")
            return verdict

        suites = {suite.name: suite for suite, _ in chosen}
        progress.show(f"{len(chosen)} mutations; running their tests on the unmodified code first")
        with ThreadPoolExecutor(cores) as pool:
            try:
                list(pool.map(check_baseline, suites.values()))
                started = time.monotonic()
                yield from pool.map(judge, chosen)
            except BaseException:
                cancel_checks()
                raise


def main() -> int:
    """Run the command and return its exit status."""
    parser = Parser(prog="./justw sim::mutations", description=__doc__.splitlines()[0])
    parser.add_argument("--list", action="store_true", help="only print the names")
    parser.add_argument("part", nargs="*", help="run only mutations whose names contain one of these")
    options = parser.parse_args()
    try:
        chosen = choose(options.part)
    except LookupError as error:
        parser.error(error.args[0])
    if options.list:
        print("\n".join(chosen))
        return 0
    interrupt_on_terminate()
    by_name = entries()
    started = time.monotonic()
    progress = Progress()
    missed = 0
    title = None
    for name, verdict in zip(chosen, verdicts([by_name[name] for name in chosen], progress), strict=True):
        progress.clear()
        suite, mutation = by_name[name]
        if suite.title_of(mutation) != title:
            title = suite.title_of(mutation)
            print(title)
        print(f"    {name:<62} | {verdict}", flush=True)
        missed += not verdict.caught_by
    seconds = time.monotonic() - started
    print(f"{len(chosen)} mutations in {seconds:.0f} s: {f'{missed} NOT CAUGHT' if missed else 'each is caught'}")
    return 1 if missed else 0


if __name__ == "__main__":
    run_tool("madkv sim::mutations", main)
