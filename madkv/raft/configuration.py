"""Group membership: voters, learners and quorums."""

import struct
from collections.abc import Iterable
from typing import NamedTuple

import attrs

DISK_ID_BYTES = 16
_HEAD = struct.Struct(">BHH")
_REPLICA = struct.Struct(">H")
_VERSION = 1


class Member(NamedTuple):
    """A replica number and a disk id. A replica on an empty disk is a new member, since it has lost its votes.

    This is a tuple because every message causes member comparisons and look-ups, which tuples perform in C.
    """

    replica: int
    disk: bytes

    def __str__(self) -> str:
        return f"{self.replica}/{self.disk.hex()[:4]}"


def quorum_value(reached: list[int]) -> int:
    """Return the highest value that a majority has reached. `reached` has one value per voter; it is sorted in
    place.
    """
    reached.sort(reverse=True)
    return reached[len(reached) // 2] if reached else 0


@attrs.frozen
class Configuration:
    """The members of a group. Voters elect leaders and commit entries; learners only receive the log."""

    voters: frozenset[Member]
    learners: frozenset[Member] = frozenset()

    members: frozenset[Member] = attrs.field(init=False, eq=False, repr=False)
    """Voters and learners."""

    def __attrs_post_init__(self) -> None:
        assert not self.voters & self.learners
        object.__setattr__(self, "members", self.voters | self.learners)

    def is_quorum(self, members: Iterable[Member]) -> bool:
        """Return whether these members include a majority of the voters."""
        return 2 * len(self.voters.intersection(members)) > len(self.voters)

    def differs_by_one_voter(self, other: "Configuration") -> bool:
        """Return whether the voter sets differ by at most one member.

        If so, any majority of one configuration overlaps any majority of the other (dissertation, section 4.1).
        """
        return len(self.voters ^ other.voters) <= 1

    def encode(self) -> bytes:
        """Encode the version, the voter and learner counts, and each member's replica number and disk id, sorted."""
        parts = [_HEAD.pack(_VERSION, len(self.voters), len(self.learners))]
        for member in (*sorted(self.voters), *sorted(self.learners)):
            parts += (_REPLICA.pack(member.replica), member.disk)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> "Configuration":
        """Decode the output of `encode`. Raises ValueError for any other input."""
        if len(data) < _HEAD.size:
            raise ValueError("a configuration is truncated")
        version, voters, learners = _HEAD.unpack_from(data)
        member_bytes = _REPLICA.size + DISK_ID_BYTES
        if version != _VERSION or len(data) != _HEAD.size + (voters + learners) * member_bytes:
            raise ValueError("not a configuration")
        members = []
        for at in range(_HEAD.size, len(data), member_bytes):
            (replica,) = _REPLICA.unpack_from(data, at)
            members.append(Member(replica, data[at + _REPLICA.size : at + member_bytes]))
        if len(set(members)) != len(members):
            raise ValueError("a configuration contains a member twice")
        if [*sorted(members[:voters]), *sorted(members[voters:])] != members:
            raise ValueError("the members of a configuration are not sorted")
        return cls(voters=frozenset(members[:voters]), learners=frozenset(members[voters:]))
