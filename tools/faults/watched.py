"""A copy that is kept by a watch, while leaders are killed and stopped."""

import argparse
import asyncio
import itertools
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from madkv.client.aio import AsyncClient
from tools.common.checkout import ROOT
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.transcript import Transcript
from tools.common.verdict import end_in_verdict
from tools.faults.case import at_least_one
from tools.faults.filling import IN_FLIGHT, key
from tools.harness.cluster import Cluster
from tools.recipes import certificates

COMMAND = "./justw chaos::watch"
GROUP = "s0"
KEYS = 10_000
"""So many that the writes in flight are never to the same key."""
assert KEYS > IN_FLIGHT
VALUE_BYTES = 20
FAULT_SECONDS = 8.0
STOPPED_SECONDS = 3.0
"""For how long a leader stands still: another one is elected meanwhile."""
QUIET_SECONDS_MAX = 60.0
"""How long no change may come while changes are missing."""


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line."""
    text = "Watch a cluster while its leaders are killed and stopped, and compare the copy with the store."
    parser = Parser(prog=COMMAND, description=text)
    parser.add_argument("--changes", type=at_least_one, default=1_000_000, help="how many (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas of the partition (default: %(default)s)")
    add_shared(parser, "log", "tls")
    options = parser.parse_args(argv)
    if options.rf < 3:
        parser.error(f"rf must be at least 3, not {options.rf}")
    check_cluster(parser, options.rf)
    return options


class Copy:
    """The latest value of each key, and whether each change came once and in order."""

    def __init__(self, changes: int) -> None:
        self.missing = changes
        """Changes that were not told yet."""
        self.starts = 0
        self.pairs: dict[bytes, bytes] = {}
        self.wrong = ""
        """The first change that should not have come when it did."""
        self._is_new: set[bytes] = set()
        self._latest: dict[bytes, int] = {}
        self._all = changes

    async def follow(self, store: AsyncClient) -> None:
        """Apply changes until none is missing. Raises TimeoutError if they do not come."""
        watch = store.watch()
        while self.missing and not self.wrong:
            async with asyncio.timeout(QUIET_SECONDS_MAX):
                change = await anext(watch)
            if change.key is None:
                self.starts += 1
                self.pairs.clear()
                self._is_new = set(map(key, range(KEYS)))
            elif change.value is None:
                self.wrong = f"{change.key!r} was told to be deleted"
            else:
                self._take(change.key, change.value)

    def _take(self, name: bytes, value: bytes) -> None:
        number, latest = int(value), self._latest.get(name)
        # A key gets every KEYS-th write. Only a new start may leave some out, or tell the last one again.
        expected = int(name[1:]) if latest is None else latest + KEYS
        if name in self._is_new:
            self._is_new.discard(name)
            is_right = number >= expected - KEYS
        else:
            is_right = number == expected
        if not is_right:
            self.wrong = f"{name!r} was told to be {number} after {latest}"
        self.missing -= (number - expected) // KEYS + 1
        self._latest[name] = number
        self.pairs[name] = value


def disturb(cluster: Cluster, number: int, out: Transcript) -> None:
    """Kill the leader, or let it stand still for a while."""
    cluster.wait_until(lambda: cluster.leader(GROUP) is not None, f"a leader of {GROUP}")
    leader = cluster.leader(GROUP)
    if leader is None:
        return
    if number % 2:
        out.say(f"{leader} stands still for {STOPPED_SECONDS:g} s")
        cluster.pause(leader)
        try:
            time.sleep(STOPPED_SECONDS)
        finally:
            cluster.resume(leader)
    else:
        out.say(f"{leader} is killed, and started again")
        cluster.kill(leader)
        cluster.start(leader)
    cluster.wait_until_caught_up(leader)


async def watch(cluster: Cluster, changes: int, out: Transcript) -> bool:
    """Let another process write, and follow it; return whether the copy is right."""
    copy, began = Copy(changes), time.monotonic()
    words = cluster.address, str(changes), str(VALUE_BYTES), str(KEYS)
    async with AsyncClient(managers=cluster.address) as store:
        following = asyncio.create_task(copy.follow(store))
        with subprocess.Popen([sys.executable, "-m", "tools.faults.filling", *words], cwd=ROOT) as writer:
            try:
                for number in itertools.count():
                    await asyncio.wait([following], timeout=FAULT_SECONDS)
                    if following.done():
                        break
                    await asyncio.to_thread(disturb, cluster, number, out)
                await following
                status = await asyncio.to_thread(writer.wait)
            finally:
                following.cancel()
                writer.kill()
        seconds = time.monotonic() - began
        out.say(f"{changes - copy.missing:,} changes in {seconds:.0f} s, {number} faults, {copy.starts} starts")
        if copy.wrong:
            out.say(f"WRONG: {copy.wrong}")
        is_equal = dict(await store.scan(b"", b"~")) == copy.pairs
        out.say(f"The copy {'equals' if is_equal else 'DIFFERS FROM'} the store: {len(copy.pairs):,} pairs")
        return is_equal and not copy.wrong and not status


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return its exit status, 0 if it passed."""
    options = parse_options(argv)

    def run(out: Transcript) -> bool:
        with (
            tempfile.TemporaryDirectory(prefix="madkv-cluster-") as root,
            Cluster.local(Path(root), 1, options.rf, 1, certificates.are_wanted(options)) as cluster,
        ):
            return asyncio.run(watch(cluster, options.changes, out))

    return end_in_verdict(options.log, run, "Watch result: {}")


if __name__ == "__main__":
    run_tool(COMMAND, main)
