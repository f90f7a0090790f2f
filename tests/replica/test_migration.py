"""A leader raises a group below the floor of the format levels before it appends anything else."""

import time

import pytest

from madkv.errors import Busy
from madkv.levels import FLOOR
from madkv.raft.configuration import Configuration
from madkv.raft.messages import AppendReply, Entry, EntryKind, HardState, TimeoutNow
from madkv.replica.interfaces import Tuning
from madkv.state.operations import RaiseLevel, WriteBatch, decode, encode
from madkv.storage.batch import Batch
from madkv.wire.transactions import token_at
from madkv.wire.versions import OLDEST
from tests.replica.stepped import TICK_SECONDS, Group, put

OLD_WRITE = WriteBatch((put(b"old", b"1"),))


def group_with(*operations):
    """Return three replicas that an older version has left with this log."""
    group = Group(3, Tuning(tick_seconds=TICK_SECONDS))
    entries = tuple(
        Entry(index, 1, EntryKind.LEVEL if isinstance(each, RaiseLevel) else EntryKind.OPERATION, encode(1000, each))
        for index, each in enumerate(operations, 1)
    )
    for machine in group.machines:
        machine.crash()
        machine.storage.write(Batch(HardState(1), entries))
        machine.start()
    return group


def group_at(level):
    return group_with(OLD_WRITE) if level == 1 else group_with(RaiseLevel(level), OLD_WRITE)


def appended(machine):
    """Return the operations of the terms after the older version's."""
    entries = [entry for entry in machine.disk_image.log if entry.term > 1 and entry.kind is not EntryKind.NOOP]
    return [decode(entry.payload)[1] for entry in entries]


def levels_of(group):
    return {machine.replica.state_machine.level for machine in group.machines}


def test_a_leader_appends_nothing_until_it_has_applied_the_old_log():
    group = group_at(FLOOR - 1)
    group.lost = (AppendReply,)
    leader = group.elect(0)
    (refusal,) = leader.propose(put(b"k", b"v"))
    assert isinstance(refusal, Busy)
    leader.replica.request_members(Configuration(frozenset(each.member for each in group.machines[:2])))
    group.tick()
    assert appended(leader) == []
    group.lost = ()
    group.until(lambda: levels_of(group) == {FLOOR})
    answers = leader.propose(put(b"k", b"v"))
    group.tick()
    assert answers == [False] and appended(leader)[0] == RaiseLevel(FLOOR)
    assert leader.replica.core.configuration == group.configuration


@pytest.mark.parametrize("level", range(3, FLOOR + 1))
def test_the_level_is_raised_once_and_only_below_the_floor(level):
    group = group_at(level)
    leader = group.elect(0)
    group.tick(3)
    assert leader.replica.transfer_leadership(group.machines[1].member)
    successor = group.elect(1)
    group.tick(3)
    assert appended(successor) == [RaiseLevel(FLOOR)] * (level < FLOOR)
    assert levels_of(group) == {FLOOR} and successor.pairs.get(b"old") == b"1"


def test_a_leader_raises_the_level_after_its_handover_has_failed():
    """It applies its first entry during the handover, when it cannot append."""
    group = group_at(FLOOR - 1)
    group.lost = (AppendReply, TimeoutNow)
    leader = group.elect(0)
    assert leader.replica.transfer_leadership(group.machines[1].member)
    group.lost = (TimeoutNow,)
    group.until(lambda: leader.replica.is_up_to_date)
    assert leader.replica.core.leading.successor is not None and appended(leader) == []
    group.until(lambda: levels_of(group) == {FLOOR})
    assert leader.replica.leads and appended(leader) == [RaiseLevel(FLOOR)]


@pytest.mark.parametrize("level", [1, 2])
def test_the_fencing_tokens_are_raised_first_in_a_group_that_had_none(level):
    """The group may have been restored from the backup of a store that has issued tokens."""
    group, began = group_at(level), time.time()
    leader = group.elect(0)
    group.until(lambda: levels_of(group) == {FLOOR})
    assert [type(each) for each in appended(leader)] == [WriteBatch, RaiseLevel]
    assert all(each.replica.state_machine.leases.token >= token_at(began) for each in group.machines)


def test_a_new_group_keeps_its_fencing_tokens():
    group = group_with()
    leader = group.elect(0)
    group.until(lambda: levels_of(group) == {FLOOR})
    assert appended(leader) == [RaiseLevel(FLOOR)] and leader.replica.state_machine.leases.token == OLDEST
