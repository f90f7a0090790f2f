"""Zones: sets of machines that may fail together, such as a rack. No I/O.

For placement, a machine without a label counts as a zone of its own. So a store without labels is never crowded.
"""

import re
from collections import Counter
from collections.abc import Collection, Mapping

from madkv.errors import InvalidArgument

Zones = Mapping[int, str]
"""The label of each machine that has one, by the machine's number."""


def check_zone(name: str) -> str:
    """Return a valid label in lower case. It is empty for no zone. Raises InvalidArgument."""
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,63}", name):
        raise InvalidArgument(
            f"a zone's name has up to 63 ASCII letters, digits, dots, hyphens and underscores, unlike {name[:80]!r}"
        )
    return name.lower()


def neighbours(zones: Zones, number: int, others: Collection[int]) -> int:
    """Return how many of the other machines are in this machine's zone."""
    return sum(zones.get(each) == zones[number] for each in others if each != number) if number in zones else 0


def crowding(zones: Zones, voters: frozenset[int], source: int, to: int) -> int:
    """Return how many more pairs of voters share a zone once a vote has moved. It is negative if they spread."""
    staying = voters - {source}
    return neighbours(zones, to, staying) - neighbours(zones, source, staying)


def survives_any_zone(zones: Zones, voters: Collection[int], working: Collection[int]) -> bool:
    """Return whether a majority of the voters works after any one zone fails. An unlabelled one may be in that zone."""
    votes = Counter(zones[each] for each in voters if each in working and each in zones)
    return 2 * (votes.total() - max(votes.values(), default=0)) > len(voters)
