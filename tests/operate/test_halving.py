"""The key that `madkv split` proposes for a partition."""

import random
from collections.abc import Collection, Mapping

import pytest

from madkv.operate.halving import CANDIDATES_MAX, TOLERANCE, Halver, Proposal


def halver_of(sizes: Mapping[bytes, int], leased: Collection[bytes] = ()) -> Halver:
    halver = Halver()
    for key in sorted(sizes):
        halver.add(key, sizes[key], key in leased)
    return halver


def proposed(sizes: Mapping[bytes, int], leased: Collection[bytes] = ()) -> Proposal:
    """Return the proposal, after checking that it reports the true sizes and leaves pairs on both sides."""
    proposal = halver_of(sizes, leased).proposal()
    assert proposal is not None
    assert proposal.bytes_before == sum(size for key, size in sizes.items() if key < proposal.key)
    assert 0 < proposal.bytes_before < proposal.total_bytes == sum(sizes.values())
    return proposal


def numbered(prefix: bytes, count: int) -> dict[bytes, int]:
    return {b"%b%05d" % (prefix, number): 10 for number in range(count)}


def test_fewer_than_two_pairs_cannot_be_halved() -> None:
    assert halver_of({}).proposal() is None
    assert halver_of({b"a": 10}).proposal() is None


def test_a_boundary_between_prefixes_is_preferred_to_the_exact_middle() -> None:
    assert proposed(numbered(b"jobs/", 40) | numbered(b"web/", 60)).key == b"w"


def test_a_boundary_far_from_the_middle_is_not_preferred() -> None:
    assert proposed(numbered(b"jobs/", 10) | numbered(b"web/", 90)).key == b"web/0004"


def test_bytes_are_halved_and_not_pairs() -> None:
    assert proposed({b"a": 1000, b"b": 10, b"c": 10, b"d": 10, b"e": 10}).key == b"b"


def test_the_proposal_reveals_only_the_prefix_that_separates_two_keys() -> None:
    assert proposed({b"session:1f-secret": 10, b"session:8c-secret": 10}).key == b"session:8"


def test_a_key_is_separated_from_its_own_prefix() -> None:
    assert proposed({b"a": 10, b"a\0\0": 10}).key == b"a\0"


@pytest.mark.parametrize(("before", "after"), ["éü", "日本", "😀😁"])
def test_a_text_key_is_cut_after_a_whole_character(before: str, after: str) -> None:
    assert proposed({f"{before}-x".encode(): 10, f"{after}-x".encode(): 10}).key == after.encode()


def test_a_binary_key_is_cut_at_any_byte() -> None:
    assert proposed({b"\xff\x01rest": 10, b"\xff\x02rest": 10}).key == b"\xff\x02"


def test_the_entries_of_a_semaphore_stay_together() -> None:
    entries = numbered(b"pool/", 20)
    assert proposed({b"a": 10, **entries, b"z": 20}, entries).key == b"z"
    assert halver_of(entries, entries).proposal() is None


def test_memory_is_bounded_and_the_boundary_is_still_found() -> None:
    sizes = numbered(b"jobs/", 2 * CANDIDATES_MAX + 1) | numbered(b"web/", 3 * CANDIDATES_MAX)
    assert len(halver_of(sizes)._candidates) <= CANDIDATES_MAX
    assert proposed(sizes).key == b"w"


@pytest.mark.parametrize("seed", range(10))
def test_each_side_gets_a_fair_share_of_random_pairs(seed: int) -> None:
    rng = random.Random(seed)
    prefixes = [rng.randbytes(rng.randrange(4)) for _ in range(rng.randint(1, 5))]
    count = rng.choice((100, 2 * CANDIDATES_MAX))
    proposal = proposed({rng.choice(prefixes) + rng.randbytes(8): rng.randint(10, 500) for _ in range(count)})
    assert 1 / 3 <= proposal.bytes_before / proposal.total_bytes <= 2 / 3


def test_less_than_half_moves_if_the_disks_have_no_room_for_more() -> None:
    halver = halver_of(numbered(b"jobs/", 500) | numbered(b"web/", 500))
    room = halver.total_bytes / 10
    proposal = halver.proposal(room)
    assert room * (1 - TOLERANCE) / (1 + TOLERANCE) <= proposal.total_bytes - proposal.bytes_before <= room
