"""Opens the read views of several groups so that all show one moment.

Once all views are open, the client asks every group whether its keys have changed. If none has, all views were current
at an instant between the last open and the first of those questions.

In a busy store, something has always changed. The client then takes a turn in all groups at once, so that their leaders
defer new writes (`madkv.server.txn.turns`). It opens the views again, validates them, and releases the turn. Only the
validation decides whether the views are consistent, so a turn that is lost or expires costs just another attempt.

Writers wait during the turn, so the client retries no request in it. It waits for failed groups between turns.
"""

import random
from typing import Any

from madkv.client.core.groups import Groups
from madkv.client.core.scan import read_atomically
from madkv.errors import Busy
from madkv.host.console import tell
from madkv.limits import ATTEMPT_SECONDS_MAX, BACKUP_TURN_SECONDS_MAX, BACKUP_TURN_SILENCE_SECONDS, RETRY_SECONDS_MIN
from madkv.operate.admin_client import at_leader
from madkv.operate.backups.remote_view import KEEP_ALIVE_SECONDS, RemoteView
from madkv.wire import codec
from madkv.wire.turns import read_request, take_values

ROUNDS_IN_TURN = 2
"""A turn defers neither the expiry of a lease, nor a write that was already waiting for a lock."""
QUIET_ATTEMPTS = 3
"""After this many attempts, the operator is told why."""


async def open_at_one_moment(groups: Groups, views: list[RemoteView]) -> bool:
    """Open these views. Return whether they show one moment, which servers without log positions cannot confirm."""
    # A server has few places for backups. They queue for the first group's, or each might get only some of the others.
    await at_leader(groups, views[0].group, views[0].open)
    attempts = 0
    while len(views) > 1:
        await _open_all(groups, views)
        if not _all_have(views, b"position"):
            return False
        if not _all_have(views, b"preempts"):  # Older servers queue a backup's turns, so take them in partition order.
            await read_atomically(groups, [*views])
            return _all_have(views, b"position")  # The leaders may have changed.
        began = groups.driver.now()
        try:
            if not await _are_current(groups, views):
                await _reopen_in_turn(groups, views)
            break
        except groups.retryable as why:
            attempts += 1
            if attempts == QUIET_ATTEMPTS:
                tell(f"waiting for one moment in all partitions: {why}")
        # Leave the writers at least half of the time. The jitter separates two backups that have collided.
        seconds = RETRY_SECONDS_MIN + min(groups.driver.now() - began, BACKUP_TURN_SECONDS_MAX)
        await groups.pause(seconds * random.uniform(1, 2))
    return True


def _all_have(views: list[RemoteView], name: bytes) -> bool:
    return all(name in view.answer for view in views)


async def _open_all(groups: Groups, views: list[RemoteView]) -> None:
    """Open each view at its group's leader. While a group is unavailable, keep renewing the other views."""
    unopened = set(views)
    pauses: dict[RemoteView, Any] = {}

    async def keep_open(view: RemoteView) -> None:
        while unopened:
            unopened.add(view)
            await at_leader(groups, view.group, view.open)
            unopened.remove(view)
            if unopened:
                await groups.pause(KEEP_ALIVE_SECONDS, lambda pause: pauses.update({view: pause}))
        for pause in filter(None, pauses.values()):
            groups.driver.succeed(pause, None)

    await groups.driver.gather([keep_open(view) for view in views])


async def _are_current(groups: Groups, views: list[RemoteView]) -> bool:
    return all(await groups.driver.gather([view.is_current() for view in views]))


async def _reopen_in_turn(groups: Groups, views: list[RemoteView]) -> None:
    """Replace the views with ones of one moment. Raises one of the retryable errors otherwise."""
    number = next(groups.turns)
    try:
        await groups.driver.gather([_take_turn(groups, view, number) for view in views])
        for _ in range(ROUNDS_IN_TURN):
            await groups.driver.gather([view.open(view.holder) for view in views])
            if await _are_current(groups, views):
                return
        raise Busy("their keys keep changing")
    finally:
        for view in views:
            view.holder.try_seconds = ATTEMPT_SECONDS_MAX
            if view.holder.open:
                view.holder.send(codec.unanswered(codec.TURN, codec.integer(b"turn", number)))


async def _take_turn(groups: Groups, view: RemoteView, number: int) -> None:
    """Wait until a group has applied its earlier writes. Its leader responds every second meanwhile."""
    holder = view.holder
    holder.try_seconds = BACKUP_TURN_SILENCE_SECONDS
    keys = [view.begin or b"\0"]
    request = read_request(holder.takes_writes, keys, number, dict.fromkeys(view.ranges, False))
    assert request is not None, "a server that preempts knows turns"
    deadline = groups.driver.now() + KEEP_ALIVE_SECONDS
    while take_values(await holder.call(*request), keys) is None:
        if groups.driver.now() > deadline:
            raise Busy(f"s{view.group} has too many writes in progress")
