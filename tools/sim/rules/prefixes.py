"""Every log that a group's leaders have written.

By Log Matching, the index and term of its last entry identify a whole log. So one record for each entry tells what any
replica's log should contain, even after that replica has compacted it.
"""

from collections.abc import Iterable

import attrs

from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import Entry, EntryKind


@attrs.define(eq=False)
class Prefix:
    """A log up to one of its entries."""

    last: Entry
    term_starts: tuple[tuple[int, int], ...]
    """The first index and the term of each run of entries, newest first."""
    configuration: Configuration
    configuration_index: int

    @classmethod
    def empty(cls, configuration: Configuration) -> "Prefix":
        """Return the log of a new group."""
        return cls(Entry(0, 0, EntryKind.NOOP), ((0, 0),), configuration, 0)

    def followed_by(self, entry: Entry) -> "Prefix":
        """Return this log with a further entry."""
        starts = self.term_starts if entry.term == self.last.term else ((entry.index, entry.term), *self.term_starts)
        if entry.kind is EntryKind.CONFIGURATION:
            return Prefix(entry, starts, Configuration.decode(entry.payload), entry.index)
        return Prefix(entry, starts, self.configuration, self.configuration_index)

    def term_of(self, index: int) -> int | None:
        """Return the term of an entry, or None if the log ends before it."""
        if index <= self.last.index:
            for start, term in self.term_starts:
                if start <= index:
                    return term
        return None


def voter_sets(configuration: Configuration) -> list[frozenset[Member]]:
    """Return the old and the new voters. They differ only in a joint configuration."""
    return [configuration.voters - configuration.entering, configuration.voters - configuration.leaving]


def is_majority(members: Iterable[Member], configuration: Configuration) -> bool:
    """Return whether these members are a majority of both the old and the new voters."""
    present = set(members)
    return all(2 * len(present & voters) > len(voters) for voters in voter_sets(configuration))


def majorities_overlap(one: Configuration, other: Configuration) -> bool:
    """Return whether both configurations need a majority of nearly the same voters."""
    return any(len(ours ^ theirs) <= 1 for ours in voter_sets(one) for theirs in voter_sets(other))


def names(members: Iterable[Member]) -> str:
    """List members by their numbers, as the traces do."""
    return ", ".join(f"r{member.replica}" for member in sorted(members)) or "none"
