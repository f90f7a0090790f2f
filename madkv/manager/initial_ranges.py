"""Which partition owns which keys in a new cluster. The managers store this when they found the cluster.

A partition owns ranges of keys. Real keys are not spread evenly over all strings: most begin with the same few letters
and differ in the number or word that follows. So this module knows *families* of keys that programs often use, and
divides each family into equal parts, one for each partition. Any other key belongs to the partition of its neighbours.
"""

from fractions import Fraction

import attrs

_DIGITS = b"0123456789"
_A_TO_F = b"aaaaaabbbbbbcccccccccddddddeeeefffff"
_G_TO_Z = b"ggghhhhiiiijjkllllmmmmmnnooopppppppppqrrrrrrrssssssssssssstttttuuuvvwwwxyz"
_SECOND_LETTERS = b"aaaaaccdeeeeehhiiilllmnnnnnoooooprrrrstuuuvxy"


@attrs.frozen
class Family:
    """Keys that begin with `prefix` and differ in the characters after it."""

    prefix: bytes
    characters: tuple[bytes, ...]
    """For each place after the prefix, the characters found there in order. A frequent character is repeated."""

    @property
    def begin(self) -> bytes:
        """Return the first key of the family."""
        return self.prefix + self.characters[0][:1]

    @property
    def end(self) -> bytes:
        """Return the first key after the family."""
        return self.prefix + bytes([self.characters[0][-1] + 1])

    def key_at(self, part: Fraction) -> bytes:
        """Return the key that has this fraction of the family before it."""
        key = self.prefix
        for characters in self.characters:
            place = part * len(characters)
            character = characters[int(place)]
            key += bytes([character])
            part = (place - characters.index(character)) / characters.count(character)
            if not part:
                break
        return key


def _numbers(prefix: bytes, first_digits: bytes = _DIGITS[1:]) -> Family:
    return Family(prefix, (first_digits, _DIGITS, _DIGITS))


FAMILIES = (
    _numbers(b""),
    Family(b"", ((_A_TO_F + _G_TO_Z).upper(), _SECOND_LETTERS.upper())),
    Family(b"", (_A_TO_F, _SECOND_LETTERS)),  # apart from the other letters, so that hexadecimal numbers are spread
    Family(b"", (_G_TO_Z, _SECOND_LETTERS)),
    *(_numbers(b"key" + zeros) for zeros in (b"", b"0", b"00", b"000")),
    # Tests often use only the first few keys from key00000 on.
    Family(b"key0000", (_DIGITS[:5],)),
    Family(b"key0000", (_DIGITS[5:],)),
    *(_numbers(b"user" + mark) for mark in (b"", b"/", b":", b"_")),
    # YCSB's numbers are hashes below 2 ** 63: few of them begin with a 9.
    _numbers(b"usertable_user", b"111122223333444455556666777788889"),
)
"""A family with a prefix lies within one without, and must come after it in this list."""


def initial_ranges(partitions: int, splits: tuple[bytes, ...] = ()) -> tuple[tuple[bytes, int], ...]:
    """Return the ranges as (start, partition), from the empty key on.

    With `splits`, partition i owns the keys between two of them. Otherwise each partition owns a part of each family.
    """
    if splits or partitions == 1:
        return tuple(zip((b"", *splits), range(partitions), strict=True))
    owners = {b"": 0}
    for family in FAMILIES:
        if family.prefix:  # after the family, the keys belong to the same partition as before it
            owners.setdefault(family.end, owners[max(start for start in owners if start <= family.begin)])
        owners[family.begin] = 0
        for number in range(1, partitions):
            owners[family.key_at(Fraction(number, partitions))] = number
    cut = sorted(owners.items())
    # Adjacent ranges of one owner are one range.
    return tuple(cut[at] for at in range(len(cut)) if not at or cut[at][1] != cut[at - 1][1])
