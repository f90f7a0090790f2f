"""Semaphores: how many clients hold a permit, and in which order they acquire one."""

from random import Random
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import CancelledError, Deferred, gatherResults

from madkv.client.coordination.locks import AsyncLock
from madkv.client.coordination.semaphores import AsyncSemaphore
from madkv.errors import InvalidArgument, LockTaken
from madkv.wire.writes import GRANT
from tests.client.any_client import of, play
from tests.client.cluster_in_process import FACES, ClientOf, Cluster, network
from tests.client.played_group import Group, Played, enter, leave, renew
from tests.waiting import wait_in_reactor

ONE: Any = [b""], [0]


@pytest.fixture
def group() -> Group:
    return Group()


def semaphore_of(steps: Played, count: int = 2, wait: float | None = 0) -> AsyncSemaphore:
    return AsyncSemaphore(lambda: steps, b"s", count, 10, b"me", wait)


def test_at_most_count_clients_hold_a_permit(group: Group) -> None:
    first, second, third = [semaphore_of(Played(group)) for _ in range(3)]
    enter(first)
    enter(second)
    with pytest.raises(LockTaken, match="the semaphore s is taken: me"):
        enter(third)
    assert len(group.pairs) / 2 == len(group.leases) == 2, "the third has left the queue"
    leave(first)
    assert enter(third).token > second.token
    leave(second)
    leave(third)
    assert group.pairs == group.leases == {}


def test_a_client_that_waits_comes_before_later_ones(group: Group) -> None:
    """The waiter keeps renewing its lease, even though the first holder keeps its permit for longer than the TTL."""
    holder, steps = semaphore_of(Played(group), 1), Played(group)
    waiting, late = semaphore_of(steps, 1, None), semaphore_of(Played(group), 1)
    enter(holder)

    def look() -> None:
        if holder.is_held:
            holder._grants[0].expires_at = group.time + 10
            group.renew(holder._grants[0].number)
            assert len(steps.background) == 1
            group.renew(waiting._grants[0].number)  # as the background renewal does
            if group.time > 30:
                with pytest.raises(LockTaken):
                    enter(late)
                leave(holder)
                with pytest.raises(LockTaken):
                    enter(late)

    steps.on_pause = look
    assert enter(waiting).is_held
    assert 30 < group.time < 31
    assert len(steps.background) == 1, "one renewal"


def test_a_client_that_has_lost_its_place_in_the_queue_joins_again(group: Group) -> None:
    """An operator has deleted the waiter's key."""
    holder, steps = semaphore_of(Played(group), 1), Played(group)
    waiting = semaphore_of(steps, 1, 60)
    enter(holder)
    first: list[bytes] = []

    def look() -> None:
        if not first:
            first.append(waiting.name)
            del group.pairs[waiting.name]
        elif holder.is_held:
            leave(holder)

    steps.on_pause = look
    assert enter(waiting).is_held
    assert {key for key in group.pairs if b"#" not in key} == {waiting.name} != set(first)


@pytest.mark.parametrize("name", [b"s/eu", b"s/42", b"s/0", b"s/0000000000000001/a", b"s/00000000deadbeef"])
def test_locks_and_semaphores_under_its_name_take_no_permit(group: Group, name: bytes) -> None:
    ops: Any = Played(group)
    others = [enter(AsyncLock(lambda: ops, name, 10, b"", 0)), enter(AsyncSemaphore(lambda: ops, name, 1, 10, b"", 0))]
    permit = enter(semaphore_of(Played(group), 1))
    with pytest.raises(LockTaken, match="the semaphore s is taken: me"):
        enter(semaphore_of(Played(group), 1))
    assert all(each.is_held for each in [permit, *others])


@pytest.mark.parametrize("key", [b"s/", b"s/seen/4711", b"s/0000000000000001", b"s/000000000000000-"])
@pytest.mark.parametrize("value", [b"", b"\0\0\1", bytes(8), (1).to_bytes(8), b"some long text"])
def test_plain_keys_under_its_name_take_no_permit(group: Group, key: bytes, value: bytes) -> None:
    leave(enter(semaphore_of(Played(group), 1)))  # so that later tokens are above the numbers in the keys
    group.pairs[key] = value
    assert enter(semaphore_of(Played(group), 1)).is_held


def test_keys_under_its_name_are_not_even_read(group: Group) -> None:
    group.pairs.update({b"s/%d" % number: b"" for number in range(100)})
    ops = Played(group)
    enter(semaphore_of(ops))
    assert ops.pages == 1


class Suspending(Played):
    """A client whose watches stay suspended until `wake`, and never time out."""

    pending = None

    async def watch(self, start, before, position, seconds):
        if position is not None and not self.changes(start, before, position):
            self.pending = Deferred(), (start, before, position)
            await self.pending[0]
        return self.response(start, before, position)

    def wake(self) -> bool:
        """Resume the watch if its range has changed. Return whether it has."""
        if self.pending is None or self.pending[0].called or not self.changes(*self.pending[1]):
            return False
        self.pending[0].callback(None)
        return True


@pytest.mark.parametrize("count", [1, 2, 5])
@pytest.mark.parametrize("overtaking", [0, 0.3])
def test_a_departure_wakes_few_waiters_and_always_the_next_holder(group: Group, count: int, overtaking: float) -> None:
    """Holders and waiters leave in random order. With `overtaking`, some join between another's grant and write."""
    rng = Random(count)
    queue: list[tuple[AsyncSemaphore, Suspending, Deferred[Any]]] = []

    def join() -> None:
        ops = Suspending(group)
        ops.after_write = lambda kind: kind == GRANT and rng.random() < overtaking and join()
        permit = semaphore_of(ops, count, None)
        acquiring = Deferred.fromCoroutine(permit.acquire())
        queue.append((permit, ops, acquiring))

    for _ in range(30):
        join()
    names = [permit.name for permit, _, _ in queue]
    assert (names != sorted(names)) == bool(overtaking)
    while queue:
        woken = sum([ops.wake() for _, ops, _ in queue])
        assert overtaking or woken <= count
        assert [permit.is_held for permit, _, _ in queue] == [position < count for position in range(len(queue))]
        permit, _, acquiring = queue.pop(rng.randrange(min(len(queue), rng.choice((count, len(queue))))))
        if permit.is_held:
            leave(permit)
        else:
            acquiring.addErrback(lambda failure: failure.trap(CancelledError)).cancel()
    assert group.pairs == group.leases == {}


@pytest.mark.parametrize("count", [1, 10])
def test_the_reads_of_a_waiter_do_not_grow_with_the_queue(group: Group, count: int) -> None:
    waiters = [(semaphore_of(ops := Suspending(group), count, None), ops) for _ in range(30 * count)]
    for permit, _ in waiters:
        Deferred.fromCoroutine(permit.acquire())
    for permit, _ in waiters:
        leave(permit)
        for _, ops in waiters:
            ops.wake()
    assert group.pairs == {}
    assert max(ops.pairs_read for _, ops in waiters) <= 7 * count + 4


def test_a_release_wakes_one_waiter_if_all_joined_in_the_reverse_order_of_their_leases(group: Group) -> None:
    def join() -> None:
        ops = Suspending(group)
        ops.after_write = lambda kind: kind == GRANT and len(waiters) < 20 and join()
        waiters.append((permit := semaphore_of(ops, 1, None), ops))
        Deferred.fromCoroutine(permit.acquire())

    waiters: list[tuple[AsyncSemaphore, Suspending]] = []
    join()
    for permit, _ in reversed(waiters):
        assert permit.is_held
        leave(permit)
        assert sum([ops.wake() for _, ops in waiters]) <= 1


def test_a_permit_whose_key_was_deleted_is_lost(group: Group) -> None:
    steps = Played(group)
    place = enter(semaphore_of(steps))
    del group.pairs[place.name]
    renew(steps, 4)
    assert not place.is_held


def test_the_keys_of_a_semaphore_belong_to_one_partition(group: Group) -> None:
    """Fencing tokens of different partitions are not comparable."""
    with pytest.raises(InvalidArgument, match="the keys of the semaphore s belong to several partitions"):
        enter(semaphore_of(Played(group, split=b"s/5")))
    enter(semaphore_of(Played(group, split=b"s0")))


@pytest.mark.parametrize("count", [0, -1, 1.5, "2"])
def test_a_count_is_an_integer_above_0(group: Group, count: Any) -> None:
    with pytest.raises(InvalidArgument, match="count must be an integer above 0"):
        semaphore_of(Played(group), count)


@FACES
@pytest_twisted.ensureDeferred
async def test_permits_are_granted_in_arrival_order(face: str) -> None:
    """No client starves while others come and go."""
    order: list[int] = []
    at_once: set[int] = set()

    async with Cluster(*ONE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        group = cluster.groups[0]

        async def work(number: int) -> None:
            async def use(store: Any) -> None:
                place = await of(store.semaphore(b"s", 2).acquire())
                order.append(number)
                at_once.add(number)
                assert len(at_once) <= 2
                for _ in range(5):
                    await of(store.get(b"x"))
                at_once.remove(number)
                await of(place.release())

            await play(face, store, use)

        async with ClientOf("deferred", managers=cluster.managers_text) as first:
            held = [await first.semaphore(b"s", 2).acquire() for _ in range(2)]
            working = []
            for number in range(6):
                working.append(Deferred.fromCoroutine(work(number)))
                await wait_in_reactor(network, lambda number=number: len(group.fsm.leases.attached) >= 2 * (3 + number))
            assert not order
            for each in held:
                await each.release()
            await gatherResults(working)
        assert sorted(order) == list(range(6))
        # One earlier client may hold a permit that its thread has not noticed yet, but not two.
        assert all(len({*range(number)} - {*order[:place]}) < 2 for place, number in enumerate(order)), order
        assert await store.scan(b"", b"z") == []
