"""What a comparison with Redis cannot show about containers: random choices, large ones, and the manual's list."""

import re
from collections import Counter

import pytest

from madkv.gateway import connection  # noqa: F401  (importing it registers all commands)
from madkv.gateway.commands.table import COMMANDS
from madkv.gateway.limits import PATTERN_BYTES_MAX
from tests.processes import ROOT

NAMES = [b"%d" % number for number in range(10)]
WORDS = [word for name in NAMES for word in (name, name)]


@pytest.mark.parametrize(
    ("fill", "draw"),
    [
        (["sadd", "k", *NAMES], "srandmember"),
        (["hset", "k", *WORDS], "hrandfield"),
        (["zadd", "k", *WORDS], "zrandmember"),
    ],
)
def test_random_members_are_distinct_unless_the_count_is_negative(call, fill, draw):
    call(*fill)
    samples = call.pipeline([[draw, "k", 3]] * 100)
    assert {len(set(each)) for each in samples} == {3}
    assert {name for each in samples for name in each} == set(NAMES)
    assert sorted(call(draw, "k", 11)) == NAMES
    counts = Counter(call(draw, "k", -10_000))
    assert sorted(counts) == NAMES and counts.total() == 10_000 and min(counts.values()) > 800
    assert "a reply has at most" in call(draw, "k", -(2**40)).text


@pytest.mark.parametrize(("count", "sizes"), [(10, [1000, 1000, 1000, 500]), (2000, [2000, 1500]), (3500, [3500])])
def test_a_large_container_is_scanned_in_pages(call, count, sizes):
    """Laravel sends one DEL for each page, and a DEL of all members could exceed the limit of a transaction."""
    members = [b"%05d" % number for number in range(3500)]
    call("zadd", "k", *(word for member in members for word in (1, member)))
    cursor, pages = 0, []
    while cursor != b"0":
        cursor, words = call("zscan", "k", cursor, "count", count)
        assert set(words[1::2]) == {b"1"}
        pages.append(words[::2])
    assert (list(map(len, pages)), sorted(each for page in pages for each in page)) == (sizes, members)


def test_a_scan_misses_no_member_while_others_come_and_go(call):
    members = {b"%05d" % number for number in range(3500)}
    call("sadd", "k", *members)
    cursor, seen = 0, set()
    while cursor != b"0":
        cursor, page = call("sscan", "k", cursor)
        seen |= set(page)
        call("srem", "k", *page)
        call("sadd", "k", *(b"new %d %d" % (len(seen), number) for number in range(100)))
    assert seen >= members


def test_the_longest_pattern_applies_whole_to_a_member_that_is_longer_than_a_key(call):
    member = b"a" * (PATTERN_BYTES_MAX - 1)
    call("sadd", "k", member + b"b", member + b"c")
    assert call("sscan", "k", 0, "match", member + b"c") == [b"0", [member + b"c"]]
    assert "a pattern for members has at most" in call("sscan", "k", 0, "match", member + b"c*").text


def test_a_stored_result_is_a_copy(call):
    replies = call.pipeline(
        [["multi"], ["sadd", "a", "x"], ["sunionstore", "b", "a"], ["sadd", "b", "y"], ["smembers", "a"], ["exec"]]
    )
    assert replies[-1] == [1, 1, 1, [b"x"]]


def test_the_manual_lists_exactly_the_commands_of_the_gateway():
    table = (ROOT / "docs/use/redis.md").read_text().partition("| group | commands |\n")[2].partition("\n\n")[0]
    cells = [re.sub(r" \(.*?\)", "", row.split("|")[2]) for row in table.splitlines()[1:]]
    listed = {name.strip().lower().replace(" ", "|") for cell in cells for name in cell.split(",")}
    assert listed == {each.name for each in COMMANDS.values()}
