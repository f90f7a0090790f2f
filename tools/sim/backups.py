"""Takes backups of a simulated store with the production reader. The workloads check them as they check a scan."""

import random
from typing import TYPE_CHECKING

from madkv.errors import MadKVError
from madkv.model.ranges import KeyRange
from madkv.operate.backups.backup_file import Record
from madkv.operate.backups.consistent_read import read_once
from madkv.operate.backups.remote_view import MOVED, ReadViewLost

if TYPE_CHECKING:
    from tools.sim.cluster_clients import ClientHost

MUST_HAPPEN = "backup: taken", "backup: waited for a moment", "backup: begun again"


async def back_up(host: ClientHost) -> dict[bytes, bytes]:
    """Return the pairs in a backup. After an error that asks the operator to repeat the command, do so."""
    world = host.world
    while True:
        try:
            pairs = await _attempt(host)
        except MadKVError as error:
            lacks_right = "is for operators" in str(error)  # until a partition has its first table of rights
            if not (isinstance(error, ReadViewLost) or str(error) == MOVED or lacks_right):
                raise
            world.counts["backup: begun again"] += 1
            await host.sleep(1)
        else:
            world.counts["backup: taken"] += 1
            return pairs


async def _attempt(host: ClientHost) -> dict[bytes, bytes]:
    random.seed(host.world.rng.random())  # for the reader's jitter
    records: list[Record] = []
    async with host.new_client(timeout=None) as client:  # Like the command, it has connections of its own.
        calls = client._calls
        await calls.ensure_map()
        await read_once(calls, lambda _, page: records.extend(page), KeyRange())
        host.world.counts["backup: waited for a moment"] += next(calls.turns) > 2  # Each attempt draws a number.
    keys = [key for key, _, _ in records]
    assert len(keys) == len(set(keys)), f"a backup repeats keys: {keys}"
    return {key: value for key, value, _ in records}
