"""Zones: sets of machines that may fail together, such as a rack. No I/O.

A machine without a label counts as a zone of its own. So in a store without labels, no placement is crowded.
"""

import re
from collections.abc import Collection, Mapping

from madkv.errors import InvalidArgument

Zones = Mapping[int, str]
"""The label of each machine that has one, by the machine's number."""


def check_zone(name: str) -> str:
    """Return a valid label, which is empty for no zone. Raises InvalidArgument."""
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,63}", name):
        raise InvalidArgument(
            f"a zone's name has up to 63 ASCII letters, digits, dots, hyphens and underscores, unlike {name[:80]!r}"
        )
    return name


def neighbours(zones: Zones, number: int, others: Collection[int]) -> int:
    """Return how many of the other machines are in this machine's zone."""
    return sum(zones.get(each) == zones[number] for each in others if each != number) if number in zones else 0


def crowding(zones: Zones, voters: frozenset[int], source: int, to: int) -> int:
    """Return how many more pairs of voters share a zone once a vote has moved. It is negative if they spread."""
    staying = voters - {source}
    return neighbours(zones, to, staying) - neighbours(zones, source, staying)
