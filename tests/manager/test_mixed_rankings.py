"""Managers of 0.5.0 and of this version do not undo each other's transfers of leadership."""

import pytest

from madkv.manager.cluster_state import ClusterState
from madkv.manager.preferred_leaders import greedy_rankings, preferred_leaders, rankings
from madkv.manager.slot import Slot
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration
from madkv.state.operations import BootstrapCluster

VOTERS = (0, 2, 3), (1, 2, 3), (0, 2, 3), (0, 1, 2)
RELEASED = (0, 3, 2), (1, 3, 2), (2, 3, 0), (0, 1, 2)
"""How 0.5.0 ranks them."""
STANDBY = 3
Transfers = set[tuple[int, int, int]]
"""The partition, its leader and the successor."""


def transfers_of(ranked: tuple[tuple[int, ...], ...]) -> Transfers:
    return {(n, leader, to) for n, each in enumerate(ranked) for leader in each for to in each[: each.index(leader)]}


def allowed(ranks_evenly: dict[int, bool]) -> Transfers:
    state = ClusterState()
    state.founded = BootstrapCluster(Settings.of_machine(("kv0", 3777), len(VOTERS)), Configuration(frozenset()), ())
    places = [(partition, number) for partition, each in enumerate(VOTERS) for number in each]
    state.slots = dict.fromkeys(places, Slot(bytes(16)))
    state.slots |= {(MANAGERS, number): Slot(bytes(16), is_standby=number == STANDBY) for number in range(4)}
    transfers: Transfers = set()
    for partition, leader in places:
        ranking = preferred_leaders(state, partition, leader, ranks_evenly)
        transfers |= {(partition, leader, to) for to in ranking[: ranking.index(leader)]}
    return transfers


def test_the_greedy_ranking_is_the_released_one() -> None:
    assert greedy_rankings(VOTERS) == RELEASED != rankings(VOTERS)


@pytest.mark.parametrize("others", [{2: False, STANDBY: True}, {STANDBY: True}, {2: True, STANDBY: False}])
def test_both_rankings_must_agree_while_an_older_manager_may_be_elected(others: dict[int, bool]) -> None:
    assert allowed({0: True, 1: True} | others) == transfers_of(RELEASED) & transfers_of(rankings(VOTERS))


@pytest.mark.parametrize("standby", [{STANDBY: True}, {}])
def test_the_even_ranking_holds_after_the_upgrade_even_with_a_silent_standby(standby: dict[int, bool]) -> None:
    assert allowed({0: True, 1: True, 2: True} | standby) == transfers_of(rankings(VOTERS))
