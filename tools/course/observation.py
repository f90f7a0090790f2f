"""Asks a service what it consists of, before and after a run.

The arguments of `fuzz` and `bench` only name their logs, so they are no evidence of what ran.
"""

import time
from collections.abc import Iterator
from contextlib import suppress

from madkv import BlockingClient
from madkv.errors import MadKVError
from madkv.model.addresses import parse_addresses
from madkv.model.node_id import NodeId
from madkv.model.partitions import PartitionMap
from madkv.model.status import Status
from madkv.status.query import ask_status
from madkv.status.statuses import group_of, groups_of, leader_of
from madkv.status.survey import survey_cluster

READ_SECONDS_MAX = 5.0


class Observation:
    """The state of a service at the start of a run. One that does not speak MadKV's protocol yields no facts."""

    def __init__(self, address: str, partition_map: PartitionMap | None) -> None:
        self._address = address
        self._map = partition_map
        self._before = self._statuses()
        self._began = time.monotonic()
        self.was_empty = self._is_empty() if self._before else None
        """None if that is unknown."""

    def facts(self) -> dict[str, str]:
        """Describe the service, and how it has changed since the start."""
        if not self._before:
            return {}
        given = parse_addresses(self._address)
        partitions = list(map(self._map.addresses_of, range(len(self._map.replicas)))) if self._map else [given]
        hosts = dict.fromkeys(host for addresses in (given, *partitions) for host, _ in addresses)
        has_tls = any("certificate_days" in status for status in self._before.values() if status)
        facts = {
            "hosts": ", ".join(hosts),
            "managers": str(len(group_of(self._before, "m"))),
            "partitions": str(len(partitions)),
            "replicas": " or ".join(map(str, sorted(set(map(len, partitions))))),
            "TLS": "yes" if has_tls else "no",
            "changes seen": "; ".join(self._changes()) or "none",
        }
        if self.was_empty is not None:
            facts["empty at the start"] = "yes" if self.was_empty else "no"
        return facts

    def _statuses(self) -> dict[NodeId, Status | None]:
        if self._map is None:
            status = ask_status(self._address)
            # A member of a cluster cannot tell how large that is.
            return {} if not isinstance(status, dict) or "cluster" in status else {NodeId(0, None): status}
        with suppress(MadKVError):
            return survey_cluster(self._address, require_all=False).statuses
        return {}

    def _is_empty(self) -> bool | None:
        with suppress(MadKVError), BlockingClient(self._address, timeout=READ_SECONDS_MAX, notice=len) as store:
            return not list(store.keys(limit=1))
        return None

    def _changes(self) -> Iterator[str]:
        seconds = time.monotonic() - self._began
        after = self._statuses()
        if not after:
            yield "the service gave no status at the end"
            return
        for node, status in after.items():
            if not self._before.get(node):
                yield f"{node} did not answer at the start"
            if not status:
                yield f"{node} did not answer at the end"
            elif status.get("uptime", seconds) < seconds:
                yield f"{node} restarted"
        for group in groups_of(after):
            old = leader_of(group_of(self._before, group))
            new = leader_of(group_of(after, group))
            if old and new and old != new:
                yield f"{new} replaced {old} as leader"
