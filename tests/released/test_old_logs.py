"""This version replays the logs of old format levels with the outcomes and tables of the releases that wrote them.

A group's replicas have flushed up to different entries, so after an upgrade each replays a different part of the log.
If the outcome of an old entry changed, they would diverge.
"""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from madkv.levels import LEASE_LIMITS, LeaseLimits
from madkv.manager.placement import ClusterFSM
from madkv.state.operations import Result, decode
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore

LOGS = tomllib.loads(Path(__file__).with_name("old_logs.toml").read_text())


class Replay:
    """A state machine that applies the entries of a recorded log, and the tables that it flushes."""

    def __init__(self, log: dict[str, Any]) -> None:
        self.log = log
        self.pairs = MemoryStore()
        self.rows: dict[bytes, bytes] = {}
        self.outcomes: list[str] = []
        self.fsm = self.new_fsm()

    def new_fsm(self) -> Any:
        if self.log["group"] == "managers":
            return ClusterFSM()
        return StateMachine(self.pairs, lease_limits=LeaseLimits(**self.log.get("limits", {})))

    def apply_and_flush(self, entries: list[list[str]]) -> None:
        for payload, _ in entries:
            time_ms, operation = decode(bytes.fromhex(payload))
            result = self.fsm.apply(self.fsm.last_applied + 1, time_ms, operation)
            self.outcomes.append(as_recorded(result))
        rows = self.rows | self.fsm.take_changes()
        self.rows = {key: row for key, row in rows.items() if row is not None}

    def restart(self) -> None:
        last_applied = self.fsm.last_applied
        self.fsm = self.new_fsm()
        self.fsm.restore(self.fsm.decode_rows(sorted(self.rows.items())), last_applied)

    def assert_matches_release(self) -> None:
        assert self.outcomes == [outcome for _, outcome in self.log["entries"]]
        assert {key.decode(): value.decode() for key, value in self.pairs.pairs(b"", None)} == self.log.get("pairs", {})
        assert {key.hex(): row.hex() for key, row in self.rows.items()} == self.log["rows"]


def as_recorded(result: Result) -> str:
    """Return an entry's result in the notation of old_logs.toml."""
    if isinstance(result, list):
        return " ".join(map(as_recorded, result))
    if isinstance(result, Exception):
        return type(result).__name__
    if isinstance(result, bytes):
        return result.hex()
    return str(result)


@pytest.mark.parametrize("behaviour", LOGS)
def test_a_replay_keeps_the_old_behaviour(behaviour: str) -> None:
    log = LOGS[behaviour]
    replay = Replay(log)
    replay.apply_and_flush(log["entries"])
    replay.assert_matches_release()


@pytest.mark.parametrize("behaviour", LOGS)
def test_a_replay_from_the_tables_of_any_flush_keeps_the_old_behaviour(behaviour: str) -> None:
    log = LOGS[behaviour]
    for flushed in range(1, len(log["entries"])):
        replay = Replay(log)
        replay.apply_and_flush(log["entries"][:flushed])
        replay.restart()
        replay.apply_and_flush(log["entries"][flushed:])
        replay.assert_matches_release()


def test_the_limits_that_the_logs_reduce_keep_their_released_values() -> None:
    assert LEASE_LIMITS.bound_keys_max == 100_000
    assert LEASE_LIMITS.expiring_keys_max == 200_000
