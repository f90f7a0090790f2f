"""Judges the digests that a partition's replicas return for one range (`madkv.server.digests`). No I/O."""

from collections import Counter
from collections.abc import Collection, Mapping

import attrs

from madkv.wire.boxes import Box


@attrs.frozen
class Verdict[R]:
    """What the digests say about the replicas. One that has met damage is in neither list."""

    agreeing: list[R]
    """The replicas with the digest that has the most votes."""
    others: list[R]
    has_majority: bool
    """Whether those that agree are a majority of the voters, and outnumber the others."""
    pairs: int
    rest: bytes | None
    """Where the next range starts, according to those that agree."""


def at_one_index[R](digests: Mapping[R, Box]) -> dict[R, Box]:
    """Return the digests of the most common log index.

    A retry can append a mark twice, and a replica may skip the first by installing a snapshot.
    """
    indexes = Counter(digest[b"index"] for digest in digests.values())
    return {node: each for node, each in digests.items() if each[b"index"] == max(indexes, key=indexes.__getitem__)}


def judge[R](digests: Mapping[R, Box], voters: Collection[R]) -> Verdict[R]:
    """Compare digests of the same range and log index. `voters` are all of the group's, including absent ones."""

    def votes(nodes: list[R]) -> int:
        return sum(node in voters for node in nodes)

    alike: dict[tuple[bytes, bytes | None], list[R]] = {}
    for node, answer in digests.items():
        if b"damaged" not in answer:
            alike.setdefault((answer[b"digest"], answer.get(b"rest")), []).append(node)
    agreeing = max(alike.values(), key=votes, default=[])
    others = [node for nodes in alike.values() for node in nodes if node not in agreeing]
    has_majority = 2 * votes(agreeing) > len(voters) and len(agreeing) > len(others)
    answer = digests[agreeing[0]] if agreeing else {}
    return Verdict(agreeing, others, has_majority, int(answer.get(b"pairs", 0)), answer.get(b"rest"))
