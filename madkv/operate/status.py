"""`madkv status`: the state of a cluster, by the addresses of its managers."""

import json
from typing import Any

from madkv.addresses import show_address
from madkv.console import fail, say
from madkv.errors import MadKVError
from madkv.status import health
from madkv.status.query import known_level
from madkv.status.survey import ClusterStatus, survey_cluster

WELL, AILING, NOT_SEEN = 0, 1, 2
REPORTED = (
    *("role", "term", "commit", "applied", "data_bytes", "version", "level"),
    *("transactions", "transaction_seconds", "transaction_waits"),
)
"""What --json copies from the status of each node."""


def status(managers: str, as_json: bool = False) -> int:
    """Print how every node is, which group owns which keys, what is wrong, and warnings.

    Return the exit status: WELL, also with warnings, AILING or NOT_SEEN.
    """
    try:
        look = survey_cluster(managers)
    except MadKVError as error:
        return fail("status", error, NOT_SEEN)
    if as_json:
        has_said = say(json.dumps(facts(look), indent=2))
    else:
        told = [*health.table(look.statuses), *health.owners(look.partition_map), *health.level_lines(look.statuses)]
        told += health.survival(look.statuses)
        has_said = say("\n".join([*told, *look.remarks]))
    return AILING if look.ailments else WELL if has_said else NOT_SEEN


def facts(look: ClusterStatus) -> dict[str, Any]:
    """Return the JSON object that docs/operations.md describes."""
    statuses, partition_map = look.statuses, look.partition_map
    nodes = [
        health.facts_of(node, statuses, REPORTED) | {"known_level": None if status is None else known_level(status)}
        for node, status in statuses.items()
    ]
    partitions = []
    if partition_map is not None:
        for partition, ranges in enumerate(partition_map.ranges()):
            partitions.append(
                {
                    "partition": partition,
                    "ranges": [[_text(start), None if end is None else _text(end)] for start, end in ranges],
                    "replicas": [show_address(address) for address in partition_map.replicas[partition]],
                }
            )
    return {
        "cluster": None if partition_map is None else partition_map.cluster,
        "epoch": None if partition_map is None else partition_map.epoch,
        "nodes": nodes,
        "partitions": partitions,
        "ailments": look.ailments,
        "warnings": look.warnings,
        "well": not look.ailments,
    }


def _text(key: bytes) -> str:
    """Return a character for each byte, so that no key is changed."""
    return key.decode("latin-1")
