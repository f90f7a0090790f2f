"""Group membership: voters, learners, quorums and joint configurations."""

import struct
from collections.abc import Iterable
from typing import NamedTuple

import attrs

DISK_ID_BYTES = 16
_HEAD = struct.Struct(">BHH")
_REPLICA = struct.Struct(">H")
_VERSION, _JOINT_VERSION = 1, 2
_STAYS, _ENTERS, _LEAVES = range(3)  # a voter's role in a joint configuration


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
    """The members of a group. Voters elect leaders and commit entries; learners only receive the log.

    A *joint* configuration is the transition between two sets of voters, and its quorums need a majority of each
    (section 6). `voters` is then their union.
    """

    voters: frozenset[Member]
    learners: frozenset[Member] = frozenset()
    entering: frozenset[Member] = frozenset()
    """In a joint configuration: the voters that are only in the new set."""
    leaving: frozenset[Member] = frozenset()
    """In a joint configuration: the voters that are only in the old set. They become learners."""

    members: frozenset[Member] = attrs.field(init=False, eq=False, repr=False)
    """Voters and learners."""
    voter_sets: tuple[frozenset[Member], ...] = attrs.field(init=False, eq=False, repr=False)
    """The voter sets in which a quorum needs a majority: both the old and the new voters in a joint configuration, and
    otherwise just the voters.
    """

    def __attrs_post_init__(self) -> None:
        voters = self.voters
        assert not voters & self.learners and not self.entering & self.leaving
        assert self.entering | self.leaving <= voters
        object.__setattr__(self, "members", voters | self.learners)
        voter_sets = (voters - self.entering, voters - self.leaving) if self.is_joint else (voters,)
        object.__setattr__(self, "voter_sets", voter_sets)

    @property
    def is_joint(self) -> bool:
        """Whether this is the transition between two sets of voters."""
        return bool(self.entering or self.leaving)

    def enter_joint(self, voters: frozenset[Member]) -> "Configuration":
        """Return the joint configuration that leads from this one to these voters."""
        return Configuration(self.voters | voters, self.learners - voters, voters - self.voters, self.voters - voters)

    def leave_joint(self) -> "Configuration":
        """Return the configuration that completes this joint one."""
        return Configuration(self.voters - self.leaving, self.learners | self.leaving)

    def is_quorum(self, members: Iterable[Member]) -> bool:
        """Return whether these members include a majority of each voter set."""
        members = set(members)
        return all(2 * len(voters.intersection(members)) > len(voters) for voters in self.voter_sets)

    def may_precede(self, other: "Configuration") -> bool:
        """Return whether `other` may be the next configuration: all its quorums must overlap all of this one's."""
        if self.is_joint:
            return other == self.leave_joint()
        if other.is_joint:
            return other.voter_sets[0] == self.voters
        return self.differs_by_one_voter(other)

    def differs_by_one_voter(self, other: "Configuration") -> bool:
        """Return whether the voter sets differ by at most one member.

        If so, any majority of one configuration overlaps any majority of the other (dissertation, section 4.1).
        """
        return len(self.voters ^ other.voters) <= 1

    def encode(self) -> bytes:
        """Encode the version, the voter and learner counts, and each member's replica number and disk id, sorted.

        A joint configuration (format level 5) has its own version, and ends with one byte per voter for its role.
        """
        voters = sorted(self.voters)
        parts = [_HEAD.pack(_JOINT_VERSION if self.is_joint else _VERSION, len(voters), len(self.learners))]
        for member in (*voters, *sorted(self.learners)):
            parts += (_REPLICA.pack(member.replica), member.disk)
        if self.is_joint:
            roles = dict.fromkeys(self.entering, _ENTERS) | dict.fromkeys(self.leaving, _LEAVES)
            parts.append(bytes(roles.get(voter, _STAYS) for voter in voters))
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> "Configuration":
        """Decode the output of `encode`. Raises ValueError for any other input."""
        if len(data) < _HEAD.size:
            raise ValueError("a configuration is truncated")
        version, voters, learners = _HEAD.unpack_from(data)
        member_bytes = _REPLICA.size + DISK_ID_BYTES
        end, is_joint = _HEAD.size + (voters + learners) * member_bytes, version == _JOINT_VERSION
        if version not in (_VERSION, _JOINT_VERSION) or len(data) != end + voters * is_joint:
            raise ValueError("not a configuration")
        members = []
        for at in range(_HEAD.size, end, member_bytes):
            (replica,) = _REPLICA.unpack_from(data, at)
            members.append(Member(replica, data[at + _REPLICA.size : at + member_bytes]))
        if len(set(members)) != len(members):
            raise ValueError("a configuration contains a member twice")
        if [*sorted(members[:voters]), *sorted(members[voters:])] != members:
            raise ValueError("the members of a configuration are not sorted")
        entering, leaving = (
            frozenset(voter for voter, its in zip(members, data[end:], strict=False) if its == role)
            for role in (_ENTERS, _LEAVES)
        )
        decoded = cls(frozenset(members[:voters]), frozenset(members[voters:]), entering, leaving)
        if is_joint and (decoded.encode() != data or not all(decoded.voter_sets)):
            raise ValueError("the roles in a joint configuration are invalid")
        return decoded
