"""`madkv check` accepts intact stores, finds each kind of damage, and modifies nothing."""

import json
import os
import re
import struct
import tempfile
from pathlib import Path
from typing import Any

import lmdb
import pytest

from madkv.levels import LATEST, LEVEL_KEY, VERSIONS_LEVEL, encode_level, mark_of
from madkv.operate.check import facts
from madkv.operate.rows import rows_of
from madkv.raft.messages import HardState
from madkv.state.session_rows import TIME_KEY, encode_record, encode_session, encode_time, record_key, session_key
from madkv.state.tombstones import encode_tombstone
from madkv.state.versions import MARK_KEY
from madkv.storage import data_file
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import (
    CREATING_FILE,
    DATA_FILE,
    IDENTITY_FILE,
    Directory,
    WrongDirectory,
    locked_for_reading,
)
from madkv.storage.durable import DurableStorage
from madkv.storage.meta_table import HARD_STATE_KEY, IDENTITY_KEY, META_KEY
from madkv.storage.offline.check import PAGES_DAMAGED, Report, RowChecker, check_data, check_pages, identify
from madkv.storage.records import (
    TABLES,
    decode_meta,
    encode_entry,
    encode_hard_state,
    encode_meta,
    index_key,
    seal,
    unseal,
)
from madkv.storage.snapshot import SnapshotHead
from tests.storage.pages import lose_last_record
from tests.storage.tables import change_table
from tools.fixtures.stores import (
    DISK,
    change,
    commit,
    configuration,
    entries,
    entry,
    install,
    opened,
    pieces_of,
)
from tools.storage.flips import make
from tools.storage.recording import PAGE_BYTES
from tools.storage.writer import FILE_AHEAD_BYTES, open_store

NOBODY = 65_534
TERM = HardState(5)
PAIRS = {b"k%d" % number: b"value %d" % number for number in range(10)}
SESSIONS = {b"s%d" % number: b"row %d" % number for number in range(4)}


@pytest.fixture(autouse=True)
def short_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep data files small, so that tests can read and write them whole."""
    monkeypatch.setattr(data_file, "FILE_AHEAD_BYTES", FILE_AHEAD_BYTES)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """An intact store with nine entries."""
    store = opened(str(tmp_path / "store"))
    commit(store, Batch(TERM, entries(1, 9, 2), PAIRS, SESSIONS, 8))
    store.close()
    return tmp_path / "store"


def report_of(path: Path, rows: Any = lambda node: None) -> Report:
    report = identify(path)
    if report.identity is not None or report.damage:
        check_data(path, report, rows, lambda table, done, total: None)
    return report


def damage(path: Path, rows: Any = lambda node: None) -> list[str]:
    return [str(each) for each in report_of(path, rows).damage.values()]


def state(path: Path) -> dict[str, tuple[int, int, bytes]]:
    """Return everything that a check might modify."""
    return {
        name: ((found := os.stat(path / name)).st_mtime_ns, found.st_size, (path / name).read_bytes())
        for name in os.listdir(path)
    }


def sealed(key: bytes, data: bytes) -> dict[bytes, bytes | None]:
    return {key: seal(key, data)}


def everything(path: Path) -> dict[bytes, dict[bytes, bytes]]:
    """Return all raw records, by table."""
    with lmdb.open(str(path), map_size=1 << 30, max_dbs=8, readonly=True, lock=False, lib_version=0) as env:
        tables = {name: env.open_db(name, create=False) for name in TABLES}
        with env.begin() as txn:
            return {name: dict(txn.cursor(db=table)) for name, table in tables.items()}


def test_an_intact_store_passes(path: Path) -> None:
    (path / data_file.READERS_FILE).unlink()
    before = state(path)
    report = report_of(path)
    assert not report.damage and not report.notes
    assert state(path) == before
    reported = facts(path, report)
    assert (reported["node"], reported["cluster"], reported["disk"]) == ("n", "c", DISK.hex())
    assert (reported["term"], reported["vote"], reported["log"], reported["applied"]) == (
        5,
        None,
        {"first": 1, "last": 9},
        8,
    )
    assert (reported["pairs"], reported["sessions"], reported["sound"]) == (10, None, True)
    assert 0 < reported["used_bytes"] <= reported["file_bytes"] == (path / DATA_FILE).stat().st_size


def test_a_read_only_directory_can_be_checked(path: Path) -> None:
    (path / data_file.READERS_FILE).unlink()
    os.chmod(path / DATA_FILE, 0o444)
    os.chmod(path, 0o555)
    try:
        with locked_for_reading(path):
            assert damage(path) == []
    finally:
        os.chmod(path, 0o755)


def test_a_new_store_is_sound(tmp_path: Path) -> None:
    opened(str(tmp_path / "store")).close()
    report = report_of(tmp_path / "store")
    assert not report.damage
    assert (report.log_first, report.pairs) == (None, 0)


def test_a_store_with_every_feature_passes(tmp_path: Path) -> None:
    """Covers compacted but undeleted entries, a half-staged snapshot, and values on overflow pages."""
    make(tmp_path / "store")
    report = report_of(tmp_path / "store")
    assert not report.damage
    assert report.log_first is not None and report.meta is not None
    assert any("is not active" in note for note in report.notes)


def test_a_store_passes_after_every_step(tmp_path: Path) -> None:
    """The store is checked after compaction, membership changes, and snapshots that do and do not retain the log."""
    store = opened(str(tmp_path / "a"))
    other = opened(str(tmp_path / "b"))
    steps = (
        Batch(TERM, entries(1, 3)),
        Batch(entries=(change(4, 2, 1, 2), *entries(5, 6, 2)), pairs=PAIRS, applied_index=3),
        Batch(entries=(change(7, 5, 1, 2, 4),), sessions=SESSIONS, applied_index=6, compact_to=2),
        Batch(entries=entries(8, 9, 5), applied_index=7, compact_to=6),
    )
    for step in steps:
        commit(store, step)
        store.close()
        assert damage(tmp_path / "a") == []
        store = opened(str(tmp_path / "a"))
    head, chunks = store.open_snapshot().head, pieces_of(store.open_snapshot())
    for log in ((), (*entries(1, 3), *entries(4, 6, 2), *entries(7, 9, 5))):
        if log:
            commit(other, Batch(TERM, log))
        install(other, SnapshotHead(head.last_index, head.last_term, head.configuration), chunks)
        other.close()
        assert damage(tmp_path / "b") == []
        (tmp_path / "b").rename(tmp_path / f"b{len(log)}")
        other = opened(str(tmp_path / "b"))
    other.close()
    store.close()


@pytest.mark.gate
def test_a_flipped_bit_in_any_live_record_is_found(tmp_path: Path) -> None:
    """This includes pairs and compacted entries, neither of which is read at start-up."""
    path = tmp_path / "store"
    make(path)
    store = open_store(path, sync=False)
    commit(store, Batch(compact_to=store.applied_index))  # a later commit would delete the entries
    store.close()
    report = report_of(path)
    meta = report.meta
    assert not report.damage and meta is not None
    assert report.log_first is not None and report.log_first < meta.snapshot_index
    stored = everything(path)
    active = [
        *(b"meta", b"log.%d" % meta.log_generation),
        *(b"pairs.%d" % meta.generation, b"sessions.%d" % meta.generation),
    ]
    data = (path / DATA_FILE).read_bytes()
    with open(path / DATA_FILE, "r+b", buffering=0) as file:
        for table in active:
            assert stored[table]
            for number, record in enumerate(stored[table].values()):
                byte, bit = number % len(record), 1 << number % 8
                places = [match.start() + byte for match in re.finditer(re.escape(record), data)]
                for place in places:  # one of these copies is live
                    os.pwrite(file.fileno(), bytes([data[place] ^ bit]), place)
                found = damage(path)
                assert found and "its checksum is wrong" in found[0], (table, number, found)
                for place in places:
                    os.pwrite(file.fileno(), data[place : place + 1], place)
    assert damage(path) == []


def test_damage_is_counted_by_its_kind(path: Path) -> None:
    change_table(path, b"pairs.0", {b"k3": b"xxxxx", b"k5": b"yyyyy", b"k7": b"z"})
    change_table(path, b"log.0", {index_key(4): b"xxxxxx"})
    assert damage(path) == [
        "log.0: a record is damaged: its checksum is wrong (once: entry 4)",
        "pairs.0: a record is damaged: its checksum is wrong (3 times, first: key b'k3')",
    ]


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({index_key(5): None}, "log.0: entries are missing (once: entry 4 is followed by 6)"),
        ({index_key(1): None}, "log.0: begins with entry 2, not with 1"),
        (
            {index_key(5): encode_entry(entry(5, term=1))},
            "log.0: terms decrease (once: entry 5 has term 1, after term 2)",
        ),
        ({index_key(9): None, index_key(8): None}, "the data goes up to entry 8, the log from 0 to 7"),
        ({index_key(9): encode_entry(entry(9, term=6))}, "meta: term 5 is behind log.0, which goes up to term 6"),
        (sealed(index_key(9), b"short"), "log.0: a record is not a log entry (once: entry 9)"),
        (sealed(b"x", b"12345678901"), "log.0: a key is not a log index (once: key b'x')"),
        (
            {index_key(3): encode_entry(change(3, 2, 1, 2))},
            "the members as of entry 8 differ from those in log.0",
        ),
    ],
)
def test_an_inconsistent_log_is_reported(path: Path, changes: dict[bytes, bytes | None], found: str) -> None:
    change_table(path, b"log.0", changes)
    assert damage(path) == [found]


def test_a_log_that_contradicts_its_snapshot_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "store"
    store = opened(str(path))
    commit(store, Batch(TERM, entries(1, 9, 2), applied_index=8))
    commit(store, Batch(compact_to=4))
    store.close()
    assert damage(path) == []
    good = everything(path)[b"log.0"]
    change_table(path, b"log.0", {index_key(4): encode_entry(entry(4, term=1))})
    assert damage(path) == [
        "log.0: terms decrease (once: entry 4 has term 1, after term 2)",
        "log.0: entry 4 has term 1, but the snapshot's last term is 2",
    ]
    change_table(path, b"log.0", {index_key(4): good[index_key(4)], **{index_key(at): None for at in range(4, 10)}})
    assert "log.0: ends with entry 3, before the snapshot's 4" in damage(path)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({HARD_STATE_KEY: None}, ["meta: has no hard_state"]),
        ({IDENTITY_KEY: None}, ["meta: has no identity"]),
        (sealed(HARD_STATE_KEY, b"x"), ["meta: the record of term and vote has the wrong length"]),
        (sealed(b"more", b"x"), ["meta: unknown record (once: key b'more')"]),
        (sealed(IDENTITY_KEY, b"{}"), ["meta: the identity cannot be read"]),
        ({META_KEY: None}, ["meta: has no meta"]),
        ({META_KEY: b"x"}, ["meta: a record is damaged: its checksum is wrong (once: key b'meta')"]),
    ],
)
def test_a_damaged_meta_table_is_reported(path: Path, changes: dict[bytes, bytes | None], found: list[str]) -> None:
    change_table(path, b"meta", changes)
    assert damage(path) == found


def test_all_tables_are_checked_without_meta(path: Path) -> None:
    change_table(path, b"meta", {META_KEY: None})
    change_table(path, b"sessions.0", {b"s1": b"damaged"})
    report = report_of(path)
    assert "are unknown" in report.notes[0]
    assert [each.what for each in report.damage.values()][1:] == [
        "sessions.0: a record is damaged: its checksum is wrong"
    ]


def test_another_directorys_data_is_reported(path: Path) -> None:
    facts = json.loads((path / IDENTITY_FILE).read_text())
    (path / IDENTITY_FILE).write_text(json.dumps(facts | {"node": "s1.0"}))
    assert len(found := damage(path)) == 1 and "data.mdb does not belong to this directory" in found[0]
    for wrong in ("", "{}", "\0", json.dumps(facts | {"disk": 7})):
        (path / IDENTITY_FILE).write_text(wrong)
        assert damage(path) == ["IDENTITY cannot be read"]
    (path / IDENTITY_FILE).write_text(json.dumps(facts | {"layout": LATEST + 1}))
    with pytest.raises(WrongDirectory, match=f"layout {LATEST + 1}; .* check it with the version that wrote it"):
        report_of(path)
    (path / IDENTITY_FILE).unlink()
    report = report_of(path)
    assert list(report.damage) == ["IDENTITY is missing"]
    assert report.identity is not None and report.identity.node == "n"


def test_missing_and_unknown_tables_are_reported(path: Path) -> None:
    with lmdb.open(str(path), map_size=1 << 30, max_dbs=8, sync=False, lib_version=0) as env:
        database = env.open_db(b"sessions.1")
        with env.begin(write=True) as txn:
            txn.drop(database)
        env.open_db(b"mine")
    assert damage(path) == [
        "unknown table (once: key b'mine')",
        "a table is missing (once: sessions.1)",
    ]


@pytest.mark.parametrize("record", [b"e9.2", b"value 9", b"row 3"])
def test_pages_with_lost_records_are_reported(path: Path, record: bytes) -> None:
    """As in test_damage, but the check also counts the pairs."""
    lose_last_record(path / DATA_FILE, record)
    assert re.search(r"walked [0-9]+ entries, record says", damage(path)[0])


def test_a_missing_truncated_or_foreign_data_file_is_reported(path: Path) -> None:
    size = (path / DATA_FILE).stat().st_size
    used = report_of(path).used_bytes
    assert used is not None
    os.truncate(path / DATA_FILE, used)
    assert damage(path) == []
    os.truncate(path / DATA_FILE, used - 1)
    assert "is truncated" in damage(path)[0] and f"{used:,}" in damage(path)[0]
    (path / DATA_FILE).write_bytes(b"x" * size)
    assert "cannot be opened" in damage(path)[0]
    for gone in ("empty", "missing"):
        (path / DATA_FILE).write_bytes(b"") if gone == "empty" else (path / DATA_FILE).unlink()
        assert damage(path) == ["data.mdb is missing or empty: this node's data is gone"]


@pytest.mark.parametrize("page", [0, 1])
def test_a_corrupt_transaction_id_is_reported(path: Path, page: int) -> None:
    """If a transaction id changes, LMDB silently picks the other meta page as the newest. (Flipping the lowest bits may
    still leave the ids consecutive.)
    """
    number = struct.Struct("=Q")
    at = page * 4096 + 144
    data = bytearray((path / DATA_FILE).read_bytes())
    for bit in range(2, 8):
        number.pack_into(data, at, number.unpack_from(data, at)[0] ^ 1 << bit)
        (path / DATA_FILE).write_bytes(data)
        assert "which are not consecutive" in "".join(damage(path)), bit
        number.pack_into(data, at, number.unpack_from(data, at)[0] ^ 1 << bit)


@pytest.mark.gate
def test_every_page_in_use_is_checked(tmp_path: Path) -> None:
    """This includes pages that only a commit would read. A flipped bit in a free page is not damage."""
    path = tmp_path / "store"
    make(path)
    with lmdb.open(str(path), map_size=1 << 30, max_dbs=8, readonly=True, lock=False, lib_version=0) as env:
        last = env.info()["last_pgno"]
        tables = [env.open_db(name, create=False) for name in TABLES]
        with env.begin() as txn:
            trees = [env.stat(), *(txn.stat(table) for table in tables)]
    in_trees = sum(tree["branch_pages"] + tree["leaf_pages"] for tree in trees)
    data = (path / DATA_FILE).read_bytes()
    for byte in (0, 10, 12):  # page number, flags, end of the node list
        found = 0
        with open(path / DATA_FILE, "r+b", buffering=0) as file:
            for page in range(2, last + 1):
                place = page * PAGE_BYTES + byte
                os.pwrite(file.fileno(), bytes([data[place] ^ 8]), place)
                report = Report()
                check_pages(path / DATA_FILE, report, lambda table, done, total: None)
                found += bool(report.damage)
                os.pwrite(file.fileno(), data[place : place + 1], place)
        assert in_trees < found < last - 1
    assert damage(path) == []


def test_deeply_nested_trees_are_reported(path: Path) -> None:
    """A crafted file can nest trees beyond Python's recursion limit."""
    page_bytes, nested, tree = PAGE_BYTES, 1000, struct.Struct("=IHHQQQQQ")
    with open(path / DATA_FILE, "r+b") as file:
        for meta in (0, 1):
            file.seek(meta * page_bytes + 40)
            free_pages = tree.pack(page_bytes, 0, 0, 0, 0, 0, 0, (1 << 64) - 1)
            file.write(free_pages + tree.pack(0, 0, 1, 0, 1, 0, 1, 2) + (nested + 1).to_bytes(8, "little"))
        file.seek(2 * page_bytes)
        for number in range(2, nested + 2):
            node = struct.pack("=HHHH", tree.size, 0, 2, 2) + b"tt" + tree.pack(0, 0, 1, 0, 1, 0, 1, number + 1)
            at = page_bytes - len(node)
            file.write(struct.pack("=QHHHHH", number, 0, 2, 18, at, at).ljust(at, b"\0") + node)
    report = Report()
    check_pages(path / DATA_FILE, report, lambda table, done, total: None)
    assert "recursion" in str(report.damage[PAGES_DAMAGED])


def test_leftovers_are_noted_but_are_not_damage(path: Path) -> None:
    (path / CREATING_FILE).write_text("")
    (path / "notes.txt").write_text("mine")
    store = opened(str(path))
    store.close()
    (path / CREATING_FILE).write_text("")
    store = opened(str(path))
    store.stage(SnapshotHead(20, 5, configuration(1)), 0, pieces_of(store.open_snapshot())[0][1])
    store.close()
    (path / CREATING_FILE).write_text("")
    report = report_of(path)
    assert not report.damage
    reported = "\n".join(report.notes)
    for each in ("CREATING is left over", "notes.txt", "pairs.1 holds 10 records", "sessions.1 holds 4 records"):
        assert each in reported


def test_an_incomplete_directory_is_not_damage(tmp_path: Path) -> None:
    Directory(tmp_path, "c", "n", DISK).close()
    report = report_of(tmp_path)
    assert not report.damage
    assert report.notes == [f"its creation was not completed (disk {DISK.hex()}): the next start repeats it"]


def test_other_paths_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").write_text("")
    (tmp_path / "others").mkdir()
    (tmp_path / "others" / "letter").write_text("")
    for name, message in (
        ("empty", "is empty: it is not a node's directory"),
        ("others", "holds letter: it is not a node's directory"),
        ("file", "is not a directory"),
        ("missing", "there is no .*missing"),
    ):
        with pytest.raises(WrongDirectory, match=message):
            identify(tmp_path / name)


def test_the_check_excludes_nodes_but_not_other_checks(path: Path) -> None:
    with locked_for_reading(path), locked_for_reading(path), pytest.raises(WrongDirectory, match="in use"):
        opened(str(path))
    store = opened(str(path))
    with (
        pytest.raises(WrongDirectory, match="in use by another process; stop its node first"),
        locked_for_reading(path),
    ):
        pass
    store.close()


def test_unreadable_files_are_not_damage() -> None:
    """The directory itself is world-readable here."""
    with tempfile.TemporaryDirectory(prefix="madkv-test-") as name:
        path = Path(name)
        os.chmod(path, 0o755)
        opened(name).close()
        os.chmod(path / DATA_FILE, 0 if os.geteuid() else 0o600)
        before = os.geteuid()
        os.seteuid(before or NOBODY)
        try:
            with pytest.raises(WrongDirectory, match="is not readable by this user: run this as the node's user"):
                identify(path)
        finally:
            os.seteuid(before)


def store_of(path: Path, node: str, rows: dict[bytes, bytes | None]) -> None:
    store = DurableStorage(Directory(path, "c", node, DISK), configuration(1), sync=False)
    commit(store, Batch(TERM, entries(1, 9), sessions=rows, applied_index=8))
    store.close()


SESSION = encode_session(b"i" * 16, 1, 5, True)


VERSIONED = {LEVEL_KEY: encode_level(VERSIONS_LEVEL), MARK_KEY: mark_of(b"other")}
FIRST_TOMBSTONES = b"x" + bytes(9)


@pytest.mark.parametrize(
    ("node", "row", "found"),
    [
        ("s0.1", {}, None),
        ("s0.1", {b"y": b""}, "sessions.0: a row cannot be read"),
        ("s0.1", {**VERSIONED, b"x": bytes(8), FIRST_TOMBSTONES: encode_tombstone(b"k", 2, False)}, None),
        ("s0.1", {**VERSIONED, b"x": b""}, "a row of tombstones is invalid"),
        ("s0.1", {**VERSIONED, FIRST_TOMBSTONES[:-1] + b"\1": b"rest"}, "the one before it is missing"),
        ("s0.1", {**VERSIONED, FIRST_TOMBSTONES: encode_tombstone(b"k", 2, False)[:-1]}, "a tombstone is truncated"),
        ("s0.1", {MARK_KEY: b"12345678"}, "sessions.0: a row cannot be read"),
        ("s0.1", {MARK_KEY: VERSIONED[MARK_KEY]}, "does not match the format level"),
        ("s0.1", {LEVEL_KEY: VERSIONED[LEVEL_KEY]}, "does not match the format level"),
        ("s0.1", {session_key(4): b"short"}, "sessions.0: a row cannot be read"),
        ("s0.1", {record_key(4, 1): encode_record(b"k", True)}, "a record belongs to session 4, which does not exist"),
        ("s0.1", {session_key(9): SESSION}, "session 9 was opened after entry 8"),
        ("m.1", {b"x": b""}, "sessions.0: a row cannot be read"),
        ("s0.1", {TIME_KEY: b"1"}, "sessions.0: a row cannot be read"),
    ],
)
def test_invalid_session_rows_are_reported(
    tmp_path: Path, node: str, row: dict[bytes, bytes | None], found: str | None
) -> None:
    good = {TIME_KEY: encode_time(7)}
    if node.startswith("s"):
        good |= {session_key(3): SESSION, record_key(3, 1): encode_record(b"k", b"old")}
    store_of(tmp_path / "store", node, {**good, **row})
    report = report_of(tmp_path / "store", rows_of)
    if found is None:
        assert not report.damage
        assert report.sessions == 1
    else:
        assert len(report.damage) == 1 and found in str(*report.damage.values())


def test_the_node_name_selects_the_row_checker() -> None:
    kinds: list[RowChecker | None] = [rows_of(name) for name in ("s0", "s1.2", "m", "m.0", "n")]
    assert [type(each).__name__ for each in kinds] == [*["ServerRows"] * 2, *["ManagerRows"] * 2, "NoneType"]


def test_the_report_includes_the_vote(path: Path) -> None:
    vote = HardState(6, next(iter(configuration(2).voters)))
    change_table(path, b"meta", {HARD_STATE_KEY: seal(HARD_STATE_KEY, encode_hard_state(vote))})
    assert facts(path, report_of(path))["vote"] == {"replica": 2, "disk": (b"\2" * 16).hex()}


def test_an_applied_index_beyond_the_log_is_reported(path: Path) -> None:
    meta = decode_meta(unseal(META_KEY, everything(path)[b"meta"][META_KEY]))
    beyond = encode_meta(type(meta)(applied_index=12, configuration=meta.configuration))
    change_table(path, b"meta", sealed(META_KEY, beyond))
    assert damage(path) == ["the data goes up to entry 12, the log from 0 to 9"]
