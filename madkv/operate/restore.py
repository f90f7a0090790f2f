"""`madkv restore`: writes the pairs of a backup to an empty running cluster, which may have other partitions.

They are ordinary Puts, so the cluster's own ranges apply. During a restore the cluster contains a mark: a key of this
run, whose value names the backup. The run puts it first and removes it last, so an interrupted restore can be
recognised and continued with the same backup. Putting a pair twice does no harm unless a client has written the key in
between. So a run checks before each page that no other run has replaced it.
"""

import asyncio
import json
import os
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

import attrs

from madkv.client.aio import AsyncClient
from madkv.console import fail, say, tell
from madkv.errors import MadKVError, OutcomeUnknown, Rejected
from madkv.operate.backup import telling_bytes
from madkv.operate.backup_file import BackupReader, Summary, verify
from madkv.operate.groups import RESTORING_PREFIX, Groups, now
from madkv.status.health import size
from madkv.wire.codec import Pair
from madkv.wire.transactions import encode_number, token_at
from madkv.wire.writes import RAISE_TOKEN

DONE, FAILED, NOT_BEGUN = 0, 1, 2
PAGES_AT_ONCE = 4
"""How many pages are written at the same time: a few thousand calls, and a few MiB."""


T = TypeVar("T")


class NotBegun(MadKVError):
    """The restore may not begin in this cluster, which was not changed."""


class _TakenOver(MadKVError):
    """Another run has replaced this one."""


@attrs.define
class _Count:
    pairs: int = 0
    found: int = 0
    """The pairs whose key existed already."""


def restore(path: Path, managers: str, resume: bool = False) -> int:
    """Run the command, and print the number of pairs.

    Return the exit status: DONE, FAILED (the cluster has a part of the pairs; `--resume` continues) or NOT_BEGUN
    (nothing has changed: the file is damaged, or the cluster does not answer or is not empty).
    """
    try:
        summary = verify(path, telling_bytes("verified"))
        groups = Groups(managers)
        held = _first_key(groups)  # fails if a group has no leader, where a client would wait
    except (MadKVError, OSError) as error:
        return fail("restore", error, NOT_BEGUN)
    tell(f"{path} is sound: {summary.pairs:,} pairs of cluster {summary.cluster}")
    try:
        count = asyncio.run(_restore(path, summary, managers, resume, groups, held))
    except NotBegun as error:
        return fail("restore", error, NOT_BEGUN)
    except _TakenOver:
        return fail("restore", "stopped: another restore into this cluster has replaced it", FAILED)
    except (MadKVError, OSError) as error:
        return fail("restore", f"not complete: {error}; `--resume` continues it", FAILED)
    except KeyboardInterrupt:
        return fail("restore", "interrupted before it was complete; `--resume` continues it", 130)
    say(f"restored {count.pairs:,} pairs, {size(summary.data_bytes)}, into cluster {groups.look.cluster}")
    if count.found and not resume:
        say(f"{count.found:,} of them replaced other values: a client is writing to this cluster")
    return DONE


async def _restore(path: Path, summary: Summary, managers: str, resume: bool, groups: Groups, held: str) -> _Count:
    count = _Count()
    async with AsyncClient(managers=managers, notice=tell) as client:
        try:
            run = await _begin(client, summary, resume, groups, held)
        except asyncio.CancelledError:  # Ctrl-C
            raise NotBegun("interrupted") from None
        await _remove(client, run.before)
        reader, report = BackupReader(path), telling_bytes("restored")
        pages, total = reader.pages(), path.stat().st_size
        puts = (_put_pages(run, pages, count, lambda: report(reader.position, total)) for _ in range(PAGES_AT_ONCE))
        await asyncio.gather(*puts)
        if reader.summary.sha256 != summary.sha256:
            raise MadKVError(f"{path} was changed meanwhile")
        await run.check()
        await _remove(client, [run.mark])
    return count


@attrs.frozen
class _Mark:
    """The value of a run's mark in the cluster."""

    sha256: str
    """The checksum of the backup."""
    began: str
    looks: bool
    """Whether the run is still checking if it may begin, and has written nothing."""

    def encode(self) -> bytes:
        """Return the value of the key."""
        return json.dumps(attrs.asdict(self)).encode()

    @classmethod
    def decode(cls, value: bytes) -> "_Mark":
        """Decode the value of the key. Raises NotBegun if it is not a mark."""
        try:
            facts = json.loads(value)
            return cls(str(facts["sha256"]), str(facts["began"]), bool(facts["looks"]))
        except (ValueError, KeyError, TypeError):
            raise NotBegun(
                f"the cluster has a key with the prefix {RESTORING_PREFIX!r} that no restore wrote"
            ) from None


@attrs.frozen
class _Run:
    """This run of the command."""

    client: AsyncClient
    mark: bytes
    """A key that exists as long as no other run has replaced this one."""
    before: Collection[bytes]
    """The marks of the runs that this one replaces. Without theirs, those stop if they still run."""

    async def check(self) -> None:
        """Raise _TakenOver if another run has replaced this one."""
        if await self.client.get(self.mark) is None:
            raise _TakenOver

    async def put(self, key: bytes, value: bytes) -> bool:
        """Put a pair, twice if necessary. Return whether its key existed."""
        while True:
            try:
                return await self.client.put(key, value)
            except OutcomeUnknown:  # the session has expired, so much time has passed
                await self.check()


async def _remove(client: AsyncClient, marks: Iterable[bytes]) -> None:
    for mark in marks:
        await _surely(partial(client.delete, mark))


async def _begin(client: AsyncClient, summary: Summary, resume: bool, groups: Groups, held: str) -> _Run:
    """Put this run's mark. Raises NotBegun, without leaving a mark, if the restore may not begin.

    Each run has its own mark, and looks for others before and after it puts it. So if two runs begin at the same time,
    at least one sees the other. Until the second look is done, the mark says that its run has written nothing. Then no
    later run continues in a cluster that clients already use.
    """
    before = await _marks(client)
    marks = [_Mark.decode(value) for value in before.values()]
    _check_that_it_may(marks, summary, resume, held)
    goes_on = any(not mark.looks for mark in marks)
    if held and not goes_on:
        await _remove(client, before)  # they have no purpose any more, and would prevent backups
        _check_that_it_is_empty(held)
    run = _Run(client, b"%b.%b" % (RESTORING_PREFIX, os.urandom(8).hex().encode()), before)
    mark = _Mark(summary.sha256, now(), looks=True)
    try:
        await _surely(partial(client.put, run.mark, mark.encode()))
        if (await _marks(client)).keys() != {*before, run.mark}:
            raise NotBegun("another restore into this cluster has just begun or ended")
        if not goes_on:  # clients may have begun to use the cluster since the first look
            _check_that_it_is_empty(_first_key(groups))
        await _skip_tokens(client, summary.token, groups.map.starts)
        if not await client.put(run.mark, attrs.evolve(mark, looks=False).encode()):
            raise NotBegun("another restore into this cluster has just taken the place of this one")
    except BaseException as error:
        await _remove(client, [run.mark])
        if isinstance(error, MadKVError):
            raise NotBegun(str(error)) from None
        raise
    return run


async def _skip_tokens(client: AsyncClient, last: int, starts: Sequence[bytes]) -> None:
    """Make the groups of these ranges give higher fencing tokens than the old cluster, whose backup has `last`.

    Resources that check tokens have seen those of the old cluster, also later ones than the backup has. A group of a
    lower format level refuses this, and gives no tokens. When it gets a higher level, it skips those of earlier times
    itself. Raises Rejected if that would not be enough.
    """
    by_time = token_at(time.time())
    raised = encode_number(max(last, by_time))
    calls = [_surely(partial(client._written, RAISE_TOKEN, start or b"\0", raised)) for start in starts]
    refusals = [each for each in await asyncio.gather(*calls, return_exceptions=True) if each is not True]
    for refusal in refusals:
        assert isinstance(refusal, BaseException)
        if last > by_time or not isinstance(refusal, Rejected):
            raise refusal
    if refusals:
        tell(f"clients cannot use locks yet: {refusals[0]}")


async def _marks(client: AsyncClient) -> dict[bytes, bytes]:
    return dict(await client.scan(RESTORING_PREFIX, RESTORING_PREFIX + b"\xff"))


def _check_that_it_may(marks: Collection[_Mark], summary: Summary, resume: bool, held: str) -> None:
    """Raise NotBegun unless this run may begin or continue in a cluster with these marks."""
    for mark in marks:
        if mark.sha256 != summary.sha256:
            raise NotBegun(
                f"the restore of another backup (sha256 {mark.sha256}) that began at {mark.began} is not complete "
                "here: complete that one, or use an empty cluster"
            )
        if not resume:
            raise NotBegun(
                f"the restore of this backup that began at {mark.began} is not complete; `--resume` continues it"
            )
    if resume and not marks and not held:
        raise NotBegun("no restore was interrupted in this cluster: leave out --resume")
    if resume and not marks:
        raise NotBegun("no restore into this cluster is incomplete: one that was interrupted at its end is complete")


def _check_that_it_is_empty(held: str) -> None:
    if held:
        raise NotBegun(f"the cluster is not empty: {held}; restore into an empty one")


def _first_key(groups: Groups) -> str:
    """Return a key of the cluster and its group, as text; empty if there is no key."""
    keys = [groups.first_key(group) for group in range(len(groups.map.replicas))]  # of all, because each needs a leader
    return next((f"s{group} holds {key[:40]!r}" for group, key in enumerate(keys) if key is not None), "")


async def _put_pages(run: _Run, pages: Iterator[list[Pair]], count: _Count, report: Callable[[], None]) -> None:
    """Write pages of the file until there are none left; several of these share the pages."""
    for page in pages:
        await run.check()
        for found in await asyncio.gather(*(run.put(key, value) for key, value in page)):
            count.found += found
        count.pairs += len(page)
        report()


async def _surely(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until its outcome is known. It may take effect twice."""
    while True:
        try:
            return await call()
        except OutcomeUnknown:
            pass  # it may have taken effect; another try makes sure
