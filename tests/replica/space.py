"""Frees a replica's space, and asks whether it is ready."""

from typing import Any

from twisted.internet.task import Clock

from madkv.monitor.daemon import NodeInternals
from madkv.monitor.probes import not_ready
from madkv.wire import writes as kinds
from madkv.wire.transactions import Change, ReadSet, encode_transaction
from tools.fixtures.servers import server_factory


def deleting(sequence: int, keys: range) -> tuple[int, int, bytes, bytes]:
    changes = [Change(b"%05d" % key, None) for key in keys]
    return kinds.TRANSACT, sequence, changes[0].key, encode_transaction(ReadSet(), changes)


def readiness(machine: Any) -> list[str]:
    return not_ready(NodeInternals(server_factory(Clock(), machine.replica, b"s0.0", b""), machine.replica))
