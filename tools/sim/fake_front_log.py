"""The front log of a simulated disk. Power losses tear it, faults damage it, and the product's code recovers it."""

from collections.abc import Sequence
from random import Random

from madkv.raft.messages import Entry
from madkv.storage.front_recovery import FrontFile, Recovery, recover

TORN_CHANCE = 0.7
"""Probability that a power loss tears a commit that has reached the file."""
RECORD_LOST_CHANCE = 0.8
"""Probability that a tear or damage hits the last record of its file."""
RECORDS_MAX = 20
"""The front log is full with this many records."""
OLDER, NEWER = "front.0.mdb", "front.1.mdb"


class FakeFrontLog:
    """Two files. The newer one has all records that the data file has not absorbed, and the older all but the last."""

    def __init__(self) -> None:
        self.records: list[Sequence[Entry]] = []
        """Numbered from 1."""
        self.is_writing = False
        """Whether the commit of the last record has not been reported yet."""
        self._torn_file: str | None = None
        self._lost_number: int | None = None  # the record that the torn file lacks

    @property
    def is_torn(self) -> bool:
        """Whether a file is torn or damaged."""
        return self._torn_file is not None

    @property
    def is_full(self) -> bool:
        """Whether the next commit must go to the data file."""
        return len(self.records) >= RECORDS_MAX

    def append(self, entries: Sequence[Entry]) -> None:
        """Begin to commit a record."""
        self.records.append(entries)
        self.is_writing = True

    def absorb(self) -> None:
        """Forget all records, which the data file now has."""
        self.records = []
        self.is_writing = False
        self._torn_file = self._lost_number = None

    def lose_power(self, rng: Random) -> bool:
        """Possibly tear the commit in progress. Return whether that has happened."""
        if not self.is_writing or rng.random() >= TORN_CHANCE:
            return False
        self.damage(NEWER, loses_last_record=rng.random() < RECORD_LOST_CHANCE)
        return True

    def damage(self, name: str, *, loses_last_record: bool) -> None:
        """Damage one file, either in its last record or in its structure."""
        self._torn_file = name
        self._lost_number = len(self._records_in(name)) if loses_last_record else None

    def recover(self) -> Recovery:
        """Return what a start finds."""
        return recover([self._read(OLDER), self._read(NEWER)], absorbed=0)

    def _records_in(self, name: str) -> list[Sequence[Entry]]:
        return self.records if name == NEWER else self.records[:-1]

    def _read(self, name: str) -> FrontFile:
        records = dict(enumerate(self._records_in(name), 1))
        is_torn = name == self._torn_file
        if is_torn and self._lost_number is not None:
            records.pop(self._lost_number, None)
        return FrontFile(name, records, is_torn)
