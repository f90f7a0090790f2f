"""The rights table: what each identity may do, and the encoding."""

from itertools import product

import attrs
import pytest

from madkv.errors import InvalidArgument, Rejected
from madkv.model.rights import OPEN, PREFIXES_MAX, UNLIMITED, Identity, Rights, Row, Table, checked_prefixes
from madkv.state.owners import OPERATORS, loses_sessions

WEB = Row((b"config/",), (b"web/",), frozenset({b"k1"}))
CLOSED = Table(1, is_closed=True, lists_keys=True, programs={"web": WEB})
UPGRADED = attrs.evolve(CLOSED, is_closed=False)
FOREIGN = attrs.evolve(CLOSED, lists_keys=False)


def program(name: str, key: bytes = b"k1") -> Identity:
    return Identity(frozenset({f"madkv://client/{name}"}), key)


def with_row(table: Table, **changes) -> Table:
    return attrs.evolve(table, version=2, programs={"web": attrs.evolve(WEB, **changes)})


def test_ranges_are_allowed_exactly_if_all_their_keys_are():
    letters = [b"\0", b"a", b"b", b"\xff"]
    words = [b"".join(each) for size in range(3) for each in product(letters, repeat=size)]
    # Every range between two words has a key of these in each stretch between two prefixes.
    keys = [b"".join(each) for size in (1, 2, 3) for each in product([*letters, b"\1", b"c"], repeat=size)]
    for prefixes in ((), (b"",), (b"a",), (b"a", b"b"), (b"a", b"ab"), (b"a\xff", b"b"), (b"\xff",), (b"\0", b"ba")):
        rights = Rights("web", prefixes, ())
        for start, end in product(words, [*words[1:], None]):
            if inside := [key for key in keys if start <= key and (end is None or key < end)]:
                assert rights.may_read_range(start, end) == all(key.startswith(prefixes) for key in inside)
                assert not rights.may_write_range(start, end)


def test_writing_includes_reading():
    rights = CLOSED.rights_of(program("web"))
    assert (rights.read, rights.write, rights.is_unlimited) == ((b"config/", b"web/"), (b"web/",), False)


def test_a_name_without_a_row_counts_only_in_an_open_store():
    assert UPGRADED.rights_of(program("other")).is_unlimited and OPEN.rights_of(program("other")).is_unlimited
    for table in (CLOSED, FOREIGN):
        assert table.rights_of(program("other")) == Rights("other", (), (), table.rights_of(program("other")).refusal)


def test_certificate_keys_are_checked_in_a_closed_store_and_for_revoked_names():
    other = program("web", b"k2")
    assert "is not listed" in CLOSED.rights_of(other).refusal
    assert UPGRADED.rights_of(other).write == FOREIGN.rights_of(other).write == (b"web/",)
    assert "was revoked" in with_row(UPGRADED, revocations=1).rights_of(other).refusal
    assert with_row(FOREIGN, revocations=1).rights_of(other).write == (b"web/",)


def test_a_second_name_does_not_escape_a_row():
    both = Identity(frozenset({"madkv://client/a", "madkv://client/web"}), b"k1")
    assert UPGRADED.rights_of(both).write == (b"web/",)
    assert attrs.evolve(UPGRADED, programs={"a": WEB, "web": Row(revocations=1)}).rights_of(both).refusal


@pytest.mark.parametrize("names", [("a", "web"), ("web", "a")])
def test_two_names_get_no_more_than_either_row(names):
    both = Identity(frozenset({"madkv://client/a", "madkv://client/web"}), b"k1")

    def rights(*rows):
        return Table(1, programs=dict(zip(names, rows, strict=True))).rights_of(both)

    narrow = Row(write=(b"web/",))
    assert rights(Row(write=(b"",)), narrow).write == rights(narrow, narrow).write == (b"web/",)
    assert rights(Row(read=(b"web/",)), narrow) == Rights(names[0], (b"web/",))
    for other in Row(write=(b"shop/",)), Row(read=(b"",)):
        assert rights(other, narrow) == Rights("a", refusal=rights(other, narrow).refusal)
        assert "conflict" in rights(other, narrow).refusal
    assert "was revoked" in rights(Row(), Row(revocations=1)).refusal


def test_operators_are_admitted_if_the_newest_ca_signed_them_or_their_key_is_listed():
    table, names = attrs.evolve(CLOSED, authority=b"new", machines={b"k1": "m.0"}), frozenset({"madkv://operator/o"})
    listed, unlisted = (Identity(names, key, frozenset({b"old"})) for key in (b"k1", b"k2"))
    assert CLOSED.admits(unlisted) and table.admits(listed) and not table.admits(unlisted)
    assert table.admits(Identity(names, b"k2", frozenset({b"newer", b"new"})))
    without = table.with_machines({})
    assert not without.admits(listed) and without.removed == (b"k1",)
    assert without.with_machines(table.machines) == table
    assert table.rights_of(listed) == table.rights_of(None) == UNLIMITED


@pytest.mark.parametrize(
    ("before", "after", "is_closed"),
    [
        (CLOSED, with_row(CLOSED, keys=frozenset({b"k1", b"k2"})), False),
        (CLOSED, with_row(CLOSED, read=(b"",)), True),
        (CLOSED, with_row(CLOSED, read=(b"web/", b"config/"), write=()), True),
        (CLOSED, with_row(CLOSED, read=()), True),
        (CLOSED, with_row(CLOSED, keys=frozenset({b"k2"}), revocations=1), True),
        (OPEN, UPGRADED, True),
        (UPGRADED, CLOSED, False),
        (OPEN, Table(1, programs={"other": Row(revocations=1)}), False),
    ],
)
def test_a_change_of_its_rights_closes_a_programs_sessions(before, after, is_closed):
    assert loses_sessions(before, after, b"client/web") is is_closed
    assert not loses_sessions(before, after, OPERATORS)


def test_the_encoding_keeps_any_bytes():
    table = attrs.evolve(with_row(CLOSED, read=(b'\0\xff"',)), machines={b"k": "m.0"}, authority=b"ca")
    assert Table.decode(table.encode()) == table


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b"[" * 2000, CLOSED.encode().replace(b":1}", b":1e999}")])
def test_a_malformed_table_is_refused(data):
    with pytest.raises(ValueError, match="malformed"):
        Table.decode(data)


@pytest.mark.gate
def test_oversized_prefixes_prefix_lists_and_tables_are_refused():
    for prefixes in ([b"x" * 512], [b"%d" % each for each in range(PREFIXES_MAX + 1)]):
        with pytest.raises(InvalidArgument):
            checked_prefixes(prefixes)
    with pytest.raises(Rejected, match="full"):
        Table(programs={f"p{each}": WEB for each in range(10_000)}).encode()
