"""Bootstrap settings: validation and error messages."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.errors import InvalidArgument
from madkv.model.settings import Settings, check_group_size


def servers(count: int) -> tuple[tuple[str, int], ...]:
    return tuple(("host", 1000 + number) for number in range(count))


@st.composite
def any_settings(draw: st.DrawFn) -> Settings:
    rf = draw(st.sampled_from([1, 3, 5, 7, 9]))
    partitions = draw(st.integers(1, 50))
    splits = draw(st.sets(st.binary(min_size=1, max_size=511), min_size=partitions - 1, max_size=partitions - 1))
    return Settings(rf, servers(rf * partitions), draw(st.sampled_from([(), tuple(sorted(splits))])))


@pytest.mark.gate
@given(any_settings())
def test_encoding_round_trip(settings: Settings) -> None:
    assert Settings.decode(settings.encode()) == settings
    assert settings.difference(settings) is None


any_json = st.recursive(st.none() | st.integers() | st.text(), st.lists, max_leaves=9)


@pytest.mark.gate
@given(
    st.binary(max_size=60)
    | any_json.map(lambda value: json.dumps({"rf": value, "servers": value, "splits": value}).encode())
)
def test_garbage_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError):
        Settings.decode(data)


@pytest.mark.parametrize(
    ("rf", "where", "splits", "line"),
    [
        (2, servers(2), (), "a group has 1, 3, 5, 7 or 9 replicas, not 2"),
        (0, servers(2), (), "a group has 1, 3, 5, 7 or 9 replicas, not 0"),
        (11, servers(11), (), "a group has 1, 3, 5, 7 or 9 replicas, not 11"),
        (3, servers(4), (), "4 servers cannot be divided into partitions with 3 replicas each"),
        (1, (), (), "0 servers cannot be divided into partitions with 1 replicas each"),
        (1, servers(51), (), "a cluster has at most 50 partitions, not 51"),
        (1, (*servers(2), ("host", 1000)), (), "host:1000 is listed twice among the servers"),
        (1, servers(3), (b"a",), "3 partitions need 2 split keys, not 1"),
        (1, servers(3), (b"a", b" b"), "split keys must ascend, without duplicates: 'a' is followed by ' b'"),
        (1, servers(3), (b"a", b"a"), "split keys must ascend, without duplicates: 'a' is followed by 'a'"),
        (1, servers(3), (b"", b"a"), "a split key has 1 to 511 bytes"),
        (1, servers(2), (b"a" * 512,), "a split key has 1 to 511 bytes"),
    ],
)
def test_invalid_settings_are_rejected(
    rf: int, where: tuple[tuple[str, int], ...], splits: tuple[bytes, ...], line: str
) -> None:
    with pytest.raises(InvalidArgument) as caught:
        Settings(rf, where, splits)
    assert str(caught.value) == line


def test_a_group_size_must_be_odd_and_at_most_nine() -> None:
    for size in (1, 3, 5, 7, 9):
        check_group_size(size)
    for size in (-1, 0, 2, 4, 10, 11):
        with pytest.raises(InvalidArgument):
            check_group_size(size)


def test_fifty_servers_and_nine_replicas_are_accepted() -> None:
    assert Settings(1, servers(50)).partitions == 50
    assert Settings(9, servers(450)).partitions == 50
    assert Settings(3, servers(6)).addresses[1, 2] == ("host", 1005)


@pytest.mark.parametrize(
    ("other", "line"),
    [
        (Settings(1, servers(3)), "--server-rf 3, not 1"),
        (Settings(3, servers(6)), "3 --servers, not 6"),
        (Settings(3, (*servers(2), ("else", 1))), "host:1002, not else:1, among --servers"),
    ],
)
def test_a_mismatch_is_described(other: Settings, line: str) -> None:
    assert Settings(3, servers(3)).difference(other) == line


def test_a_mismatch_of_splits_is_described() -> None:
    one, other = Settings(1, servers(3), (b"a", b"\xff")), Settings(1, servers(3))
    assert one.difference(other) == "--splits a,\\xff, not left out"
    assert "\n" not in str(Settings(1, servers(2), (b"a\nb",)).difference(Settings(1, servers(2))))
