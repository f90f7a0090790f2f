"""Takes backups of a simulated store with the production reader. The workloads check them as they check a scan."""

import random
from collections.abc import Callable

from madkv.client.core.sync import sleep
from madkv.client.twisted.client import TwistedClient
from madkv.errors import MadKVError, TimedOut
from madkv.model.advice import SOLE_VOTER_DAMAGED
from madkv.model.ranges import KeyRange
from madkv.operate.admin_client import LEADERLESS_SECONDS_MAX
from madkv.operate.backups.backup_file import Record
from madkv.operate.backups.consistent_read import read_once
from madkv.operate.backups.remote_view import MOVED, ReadViewLost
from tools.sim.world import World

REPEATED = MOVED, SOLE_VOTER_DAMAGED
ALL_KEYS = KeyRange()
MUST_HAPPEN = "backup: taken", "backup: waited for a moment", "backup: begun again"


async def back_up(
    world: World, new_client: Callable[[], TwistedClient], keys: KeyRange = ALL_KEYS
) -> dict[bytes, bytes]:
    """Return the pairs in a backup or an export. After an error that asks the operator to repeat the command, do so."""
    while True:
        client = new_client()  # Like the command, each attempt has connections of its own.
        try:
            pairs = await _attempt(world, client, keys)
        except MadKVError as error:
            lacks_right = "is for operators" in str(error)  # until a partition has its first table of rights
            if not (isinstance(error, (ReadViewLost, TimedOut)) or str(error) in REPEATED or lacks_right):
                raise
            world.counts["backup: begun again"] += 1
            await sleep(client._driver, 0.5)
        else:
            world.counts["backup: taken"] += 1
            return pairs


async def _attempt(world: World, client: TwistedClient, wanted: KeyRange) -> dict[bytes, bytes]:
    random.seed(world.rng.random())  # for the reader's jitter
    records: list[Record] = []
    async with client:
        calls = client._calls
        calls.wait_timeout = LEADERLESS_SECONDS_MAX  # as in `AdminClient.run`
        await calls.ensure_map()
        await read_once(calls, lambda _, page: records.extend(page), wanted)
        world.counts["backup: waited for a moment"] += next(calls.turns) > 2  # Each attempt draws a number.
    keys = [key for key, _, _ in records]
    assert len(keys) == len(set(keys)), f"a backup repeats keys: {keys}"
    return {key: value for key, value, _ in records}
