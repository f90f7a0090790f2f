"""Locking and reading `madkv start` data directories, including those written by version 0.1.0."""

import os
from collections.abc import Iterator
from pathlib import Path
from shutil import rmtree

import attrs
import pytest

from madkv.errors import MadKVError, Rejected
from madkv.machine.answers import Answer, Peer
from madkv.machine.data_directory import JOINING, DataDirectory
from madkv.machine.decision import Action, Phase, Request, Source, decide, plan
from madkv.raft.configuration import Configuration, Member
from madkv.state.operations import Join, Remove
from madkv.storage.directory.directory import DATA_FILE, Directory
from madkv.storage.directory.machine_record import RECORD_FILE, MachineRecord, TLSMode, read_record
from madkv.storage.directory.rebuild_record import RebuildRecord
from tests.machine.joiners import ADMITTED, FOUNDER, JOIN, Log, write_joiner

RECORD = MachineRecord(
    ("kv1", 3777), TLSMode.PROVIDED, "ours", 1, 2, {0: ("::1", 1)}, ("0.0.0.0", 1), ("kv",), False, (("kv0", 1),)
)
RECORD = attrs.evolve(RECORD, invitations=("x", "y"), is_insecure=True)


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[DataDirectory]:
    directory = DataDirectory(tmp_path / "data")
    directory.lock()
    yield directory
    directory.abandon()


def create(root: Path, *nodes: str, disk: bytes = b"d" * 16, cluster: str = "ours") -> None:
    for node in nodes:
        made = Directory(root / node, cluster, node, disk)
        made.made()
        made.close()


def test_the_record_is_read_back(directory: DataDirectory) -> None:
    for record in (attrs.evolve(RECORD, join=None), attrs.evolve(RECORD, join=(), listen=None), RECORD):
        directory.save(record)
        assert read_record(directory.root) == record
    create(directory.root, "m.1", "s0.1", "s1.1")
    local = directory.read()
    assert (local.phase, local.record, local.is_inferred) == (Phase.MEMBER, RECORD, False)


@pytest.mark.parametrize("text", ["", "[]", '{"address": 1}', RECORD.to_json().replace("provided", "unknown")])
def test_a_damaged_record_is_not_taken_for_a_missing_one(directory: DataDirectory, text: str) -> None:
    (directory.root / RECORD_FILE).write_text(text)
    with pytest.raises(MadKVError, match="the directory is damaged"):
        directory.read()


@pytest.mark.parametrize("lost", ["m.1", "s0.1", "s1.1", "s1.1/IDENTITY", "m.1 s0.1 s1.1"])
def test_a_machine_requires_all_of_its_nodes(directory: DataDirectory, lost: str) -> None:
    directory.save(RECORD)
    create(directory.root, "m.1", "s0.1", "s1.1")
    for path in map(directory.root.joinpath, lost.split()):
        rmtree(path) if path.is_dir() else path.rename(path.with_name("data.mdb"))
    with pytest.raises(MadKVError, match=lost.split()[0]):
        directory.read()


def test_an_interrupted_first_start_continues(directory: DataDirectory) -> None:
    directory.begin_join()
    directory.save(attrs.evolve(RECORD, cluster=""))
    (directory.root / "s0.1").mkdir()
    assert directory.read().phase is Phase.EMPTY
    create(directory.root, "m.1", "s0.1")
    assert directory.read().phase is Phase.JOINING
    create(directory.root, "s1.1")
    assert directory.read().phase is Phase.MEMBER


def test_a_join_without_a_record_does_not_become_a_new_store(directory: DataDirectory) -> None:
    request = Request(("127.0.0.1", 1), ("127.0.0.1", 1))
    directory.begin_join()
    with pytest.raises(Rejected, match="has not finished joining: repeat its --join, or add --new"):
        plan(request, directory.read())
    assert plan(attrs.evolve(request, new=True), directory.read()).awaits_members
    assert plan(attrs.evolve(request, join=(("127.0.0.1", 2),)), directory.read()).queried == (("127.0.0.1", 2),)


def test_the_record_of_a_released_directory_is_inferred(directory: DataDirectory) -> None:
    root = directory.root
    create(root, "m.0")
    create(root, "s0.0", disk=b"e" * 16)
    (root / "ADDRESSES").write_text("kv0:3777\n")
    (root / "m.0" / "ADDRESSES").write_text("arguments \nm.1 192.0.2.1:3777\n")
    (root / "s0.0" / "ADDRESSES").write_text("arguments \nm.0 kv0:3777\nm.1 kv1:3777\ns0.1 192.0.2.1:3777\n")
    founder = MachineRecord(("kv0", 3777), TLSMode.OFF, "ours", peers={1: ("kv1", 3777)})
    assert (directory.read().record, directory.read().is_inferred) == (founder, True)
    (root / "s0.0" / "IDENTITY").unlink()
    (root / "s0.0" / "CREATING").touch()
    create(root, "s0.0")  # this time with the manager's disk id
    (root / "tls").mkdir()
    record = directory.read().record
    assert record is not None and (record.tls, record.is_founder, record.join) == (TLSMode.MANAGED, False, None)


def serve_with_the_release(directory: DataDirectory, address: tuple[str, int]) -> None:
    (directory.root / "ADDRESSES").write_text(f"{address[0]}:{address[1]}\n")


def test_changes_by_the_release_override_the_record(directory: DataDirectory) -> None:
    """After a rollback, version 0.1.0 may have served at another address, or forced a new cluster."""
    directory.save(RECORD)
    create(directory.root, "m.1", "s0.1", "s1.1", cluster="forced")
    serve_with_the_release(directory, ("moved", 1))
    assert directory.read().record == attrs.evolve(RECORD, cluster="forced", address=("moved", 1), peers={})


def test_the_release_may_finish_a_join_at_another_address(directory: DataDirectory) -> None:
    serve_with_the_release(directory, ("of-a-former-store", 1))
    directory.clear()
    directory.save(attrs.evolve(RECORD, cluster=""))
    create(directory.root, "m.1", "s0.1", "s1.1")
    assert directory.read().record == RECORD
    serve_with_the_release(directory, ("moved", 1))
    assert directory.read().record == attrs.evolve(RECORD, address=("moved", 1))


OWN, SEED, LOOPBACK = ("kv1", 1), ("kv0", 1), ("127.0.0.1", 1)


@pytest.mark.parametrize("stores", ["m.1", "m.1 s0.1"])
def test_a_join_that_the_release_began_serves_plain_text_only_if_its_store_does(
    directory: DataDirectory, stores: str
) -> None:
    create(directory.root, *stores.split(), disk=directory.begin_join())
    local, request = directory.read(), Request(OWN, OWN, join=(SEED,))
    member = Answer(Peer.NODE, cluster="ours", published=(SEED, OWN))
    assert plan(request, local).source is Source.NONE
    assert decide(request, local, {SEED: member}).action is Action.RESUME
    with pytest.raises(Rejected, match="other machines can reach this address"):  # The seed's name led to loopback.
        decide(request, local, {SEED: attrs.evolve(member, published=(LOOPBACK,))})
    for answer in (Answer(Peer.SILENT), attrs.evolve(member, published=()), attrs.evolve(member, cluster="")):
        decision = decide(request, local, {SEED: answer})
        assert decision.action is Action.WAIT and "--insecure" in decision.why and decision.seconds_max <= 30
        assert decide(attrs.evolve(request, insecure=True), local, {SEED: answer}).action is Action.RESUME
    with pytest.raises(Rejected, match="other machines can reach this address"):
        plan(Request(LOOPBACK, LOOPBACK, listen=("0.0.0.0", 1), join=(SEED,)), local)


def test_a_machine_that_the_release_left_catching_up_does_not_move_to_the_default(directory: DataDirectory) -> None:
    create(directory.root, "m.1", "s0.1", disk=directory.begin_join())
    (directory.root / "m.1" / "ADDRESSES").write_text("arguments \nm.0 kv0:1\n")
    bare = Request(LOOPBACK, LOOPBACK)
    with pytest.raises(Rejected, match=r"repeat its --join$"):
        plan(bare, directory.read())
    assert plan(attrs.evolve(bare, alone=True), directory.read()).queried == (SEED,)  # It may be the last copy.
    serve_with_the_release(directory, LOOPBACK)
    assert plan(bare, directory.read()).queried == (SEED,)


def test_start_alone_queries_the_peers_where_the_nodes_last_reached_them(directory: DataDirectory) -> None:
    """The record lags a move by a few seconds, and is not updated at all while the managers have no quorum."""
    directory.save(RECORD)
    create(directory.root, "m.1", "s0.1", "s1.1")
    (directory.root / "m.1" / "ADDRESSES").write_text("arguments \nm.0 192.0.2.9:1\n")
    request = Request(RECORD.address, RECORD.address, alone=True, insecure=True)
    assert plan(request, directory.read()).queried == (("::1", 1), ("192.0.2.9", 1))


THIRD = Member(2, b"2" * 16)
GROWN: Log = [JOIN, Join(THIRD.disk, ("kv2", 3777))]


def write_stale_peer(directory: DataDirectory, log: Log, recorded: list[int] | None) -> None:
    """Create machine 1, whose caches list machines 0 and 2. Without `recorded` peers, it has no record."""
    write_joiner(directory.root, [*GROWN, *log], [], level=4)
    serve_with_the_release(directory, JOIN.address)
    for node in ("m.1", "s0.1"):
        (directory.root / node / "ADDRESSES").write_text("arguments \nm.0 kv0:3777\nm.2 kv2:3777\n")
    if recorded is not None:
        peers = {number: (f"kv{number}", 3777) for number in recorded}
        directory.save(MachineRecord(JOIN.address, TLSMode.OFF, "c" * 16, 1, peers=peers))


@pytest.mark.parametrize("recorded", [None, [], [0], [0, 2]])
@pytest.mark.parametrize(
    ("log", "peers"),
    [
        ([Remove(THIRD.disk), ADMITTED], {0}),
        ([Remove(THIRD.disk), ADMITTED, Join(b"3" * 16, ("kv2", 3777))], {0, 2}),  # the number was reused
        ([Configuration(frozenset((FOUNDER, THIRD))), Remove(THIRD.disk)], {0, 2}),  # it may be uncommitted
    ],
)
def test_a_removed_machine_is_not_a_peer(
    directory: DataDirectory, recorded: list[int] | None, log: Log, peers: set[int]
) -> None:
    write_stale_peer(directory, log, recorded)
    before = {path: path.stat().st_mtime_ns for path in directory.root.rglob("*")}
    local = directory.read()
    assert local.record is not None and set(local.record.peers) == peers & set(recorded or peers)
    assert set(local.last_reached) == {(f"kv{number}", 3777) for number in peers}
    assert {path: path.stat().st_mtime_ns for path in directory.root.rglob("*")} == before


@pytest.mark.parametrize(("log", "action"), [([], Action.WAIT), (GROWN, Action.RESUME)])
def test_its_own_log_lets_a_half_joined_machine_restore_the_quorum(
    directory: DataDirectory, log: Log, action: Action
) -> None:
    write_joiner(directory.root, log, [], level=4)
    directory.begin_join()
    local, request = directory.read(), Request(JOIN.address, JOIN.address, join=(SEED,))
    assert decide(request, local, {SEED: Answer(Peer.NODE, cluster="c" * 16)}).action is action
    assert decide(request, local, {SEED: Answer(Peer.SILENT)}).action is Action.WAIT


@pytest.mark.parametrize("size", [0, 100, 8192])
def test_a_truncated_store_is_left_for_its_node_to_report(directory: DataDirectory, size: int) -> None:
    write_stale_peer(directory, [], None)
    os.truncate(directory.root / "m.1" / DATA_FILE, size)
    assert len(directory.read().last_reached) == 2


def test_only_one_process_can_lock_the_directory(directory: DataDirectory) -> None:
    second = DataDirectory(directory.root)
    with pytest.raises(Rejected, match="is in use by"):
        second.lock()
    second.abandon()
    assert directory.root.exists()
    # Version 0.1.0 locks only the node directories.
    released = Directory(directory.root / "m.0", None, "m.0", b"d" * 16)
    directory.abandon()
    with pytest.raises(MadKVError, match="is in use by"):
        directory.lock()
    released.close()


def test_a_machine_keeps_its_disk_id_until_it_has_joined(directory: DataDirectory) -> None:
    (directory.root / JOINING).write_text("ab" * 16)  # a torn write, so this id was never sent
    first = directory.begin_join()
    assert directory.begin_join() == first != b"\xab" * 16
    directory.end_join()
    assert directory.begin_join() != first


@pytest.mark.parametrize("is_outvoted", [False, True])
def test_only_the_file_of_an_outvoted_replica_outlives_a_move(tmp_path: Path, is_outvoted: bool) -> None:
    record = RebuildRecord(b"o" * 16, b"n" * 16, "", 0, 0, is_outvoted)
    (tmp_path / "s0.1" / record.kept_name).mkdir(parents=True)
    record.write(tmp_path / "s0.1")
    directory = DataDirectory(tmp_path)
    directory.drop("s0.1")
    directory.delete_dropped()
    assert [path.name for path in tmp_path.iterdir()] == [record.kept_name] * is_outvoted
