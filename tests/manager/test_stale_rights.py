"""A manager whose rights table may be outdated does not refuse a program for good."""

from types import SimpleNamespace

from madkv.manager.placement import ClusterFSM
from madkv.manager.rights_keeper import RightsKeeper
from tests.raft.group import Group


def test_a_table_is_not_current_while_the_log_has_an_entry_that_may_be_committed():
    """`madkv allow` returns once the leader has committed its entry. Followers learn that with the next message."""
    group = Group(3)
    leader, follower = group.elect(1), group[2]
    group.run(5)
    keeper = RightsKeeper(SimpleNamespace(core=follower.core), ClusterFSM(), None, True, False)
    assert keeper.is_current
    index = leader.core.propose(b"rights")
    group.settle(lambda message: leader.core.commit_index < index)
    assert follower.core.commit_index < index == leader.core.commit_index == follower.core.log.last_index
    assert not keeper.is_current
    group.run(5)
    assert keeper.is_current
