"""The initial assignment of key ranges to partitions, which the managers store at bootstrap.

Real keys are not uniformly distributed: most share a short prefix and differ in the number or word that follows. So
this module lists *families* of commonly used keys, and splits each family evenly across the partitions. Any other key
belongs to the same partition as its neighbours.

The managers store the ranges themselves, because another version might compute different ones from the same settings.
"""

from fractions import Fraction

import attrs

_DIGITS = b"0123456789"
_A_TO_F = b"aaaaaabbbbbbcccccccccddddddeeeefffff"
_G_TO_Z = b"ggghhhhiiiijjkllllmmmmmnnooopppppppppqrrrrrrrssssssssssssstttttuuuvvwwwxyz"
_SECOND_LETTERS = b"aaaaaccdeeeeehhiiilllmnnnnnoooooprrrrstuuuvxy"


@attrs.frozen
class Family:
    """Keys that start with `prefix` and differ in the characters after it."""

    prefix: bytes
    characters: tuple[bytes, ...]
    """The sorted characters at each position after the prefix, repeated in proportion to their frequency."""

    @property
    def begin(self) -> bytes:
        """Return the family's first key."""
        return self.prefix + self.characters[0][:1]

    @property
    def end(self) -> bytes:
        """Return the first key after the family."""
        return self.prefix + bytes([self.characters[0][-1] + 1])

    def key_at(self, quantile: Fraction) -> bytes:
        """Return the key at this quantile of the family."""
        key = self.prefix
        for characters in self.characters:
            position = quantile * len(characters)
            character = characters[int(position)]
            key += bytes([character])
            quantile = (position - characters.index(character)) / characters.count(character)
            if not quantile:
                break
        return key


def _numbers(prefix: bytes, first_digits: bytes = _DIGITS[1:]) -> Family:
    return Family(prefix, (first_digits, _DIGITS, _DIGITS))


FAMILIES = (
    _numbers(b""),
    Family(b"", ((_A_TO_F + _G_TO_Z).upper(), _SECOND_LETTERS.upper())),
    Family(b"", (_A_TO_F, _SECOND_LETTERS)),  # separate from the other letters, so that hexadecimal keys spread evenly
    Family(b"", (_G_TO_Z, _SECOND_LETTERS)),
    *(_numbers(b"key" + zeros) for zeros in (b"", b"0", b"00", b"000")),
    # Tests often use only the first few keys from key00000.
    Family(b"key0000", (_DIGITS[:5],)),
    Family(b"key0000", (_DIGITS[5:],)),
    *(_numbers(b"user" + mark) for mark in (b"", b"/", b":", b"_")),
    # YCSB's numbers are hashes below 2 ** 63, so few start with a 9.
    _numbers(b"usertable_user", b"111122223333444455556666777788889"),
)
"""The key families. A family with a prefix is nested inside a family without one, and must follow it in this list."""


def initial_ranges(partitions: int, splits: tuple[bytes, ...] = ()) -> tuple[tuple[bytes, int], ...]:
    """Return the ranges as (start, partition), starting at the empty key.

    With `splits`, each partition owns the keys between two split keys. Otherwise it owns a slice of each family.
    """
    if splits or partitions == 1:
        return tuple(zip((b"", *splits), range(partitions), strict=True))
    owners = {b"": 0}
    for family in FAMILIES:
        if family.prefix:  # keys after the family keep the owner of the keys before it
            owners.setdefault(family.end, owners[max(start for start in owners if start <= family.begin)])
        owners[family.begin] = 0
        for number in range(1, partitions):
            owners[family.key_at(Fraction(number, partitions))] = number
    ranges = sorted(owners.items())
    # Merge adjacent ranges with the same owner.
    return tuple(ranges[at] for at in range(len(ranges)) if not at or ranges[at][1] != ranges[at - 1][1])
