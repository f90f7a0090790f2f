"""`madkv start --alone` turns a copy into a new store despite crashes, and the old store cannot return."""

import signal
from collections.abc import Callable
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient
from madkv.errors import Rejected
from madkv.levels import FLOOR, LATEST, decode_raise, is_mark
from madkv.machine import force_new_cluster as module
from madkv.machine.force_new_cluster import ALONE, force_new_cluster
from madkv.model.partitions import MANAGERS
from madkv.node.process import EXIT_REMOVED
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import EntryKind
from madkv.storage import durable
from madkv.storage.directory.directory import Directory
from madkv.storage.durable import DurableStorage
from tests.files import contents, unpack
from tests.machine.joiners import ADMITTED, FIRST, JOIN, REMOVE, Log, write_joiner
from tests.processes import StoreProcess, madkv_refusal, wait_until_it_survives
from tests.released.directories import JOINED
from tools.fixtures.stores import log_of

pytestmark = pytest.mark.slow

NOBODY = Configuration(frozenset())
ADDRESS = "kv0", 3777


class Killed(Exception):
    """Simulates a crash at this point."""


def opened(place: Path) -> DurableStorage:
    return DurableStorage(Directory(place, None, place.name, b""), NOBODY)


@pytest.mark.gate
def test_the_copy_is_a_new_store_after_a_crash_at_any_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = 0

    def killed_at(last: int, do: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `do` to crash just before or after step number `last`."""

        def work(*arguments: Any) -> Any:
            nonlocal steps
            steps += 2
            after = steps
            if after - 1 == last:
                raise Killed
            result = do(*arguments)
            if after == last:
                raise Killed
            return result

        return work

    for last in count(1):
        root, steps = tmp_path / str(last), 0
        root.mkdir()
        unpack(JOINED, root)
        store = opened(root / "m.0")
        before = store.identity.cluster
        store.close()
        with monkeypatch.context() as patch:
            patch.setattr(module, "write_durably", killed_at(last, module.write_durably))
            patch.setattr(durable, "write_durably", killed_at(last, durable.write_durably))
            patch.setattr(DurableStorage, "write", killed_at(last, DurableStorage.write))
            patch.setattr(DurableStorage, "change_identity", killed_at(last, DurableStorage.change_identity))
            try:
                force_new_cluster(root, 0, ADDRESS)
                break
            except Killed:
                pass
        force_new_cluster(root, 0, ADDRESS)
        check(root, before)
    assert last > 12, "it has that many steps"
    check(root, before)


def check(root: Path, before: str) -> None:
    stores = [opened(root / name) for name in ("m.0", "s0.0")]
    identities = {(store.identity.cluster, store.identity.disk) for store in stores}
    ((cluster, disk),) = identities
    me = Configuration(frozenset((Member(0, disk),)))
    assert [store.configurations[-1][1] for store in stores] == [me, me]
    machine = module.state_in(stores[0])
    assert (machine.cluster, machine.former) == (cluster, {before})
    assert cluster != before
    assert machine.slots.keys() == {(0, 0), (MANAGERS, 0)}
    assert machine.wanted(0) == machine.first_configurations[0] == me
    assert not (root / ALONE).exists()
    for store in stores:
        store.close()


@pytest.mark.gate
def test_an_older_store_gets_a_random_mark(tmp_path: Path) -> None:
    """With a predictable one, a value that a program has written earlier could pass for one with a version."""
    marks = set()
    for root in tmp_path / "a", tmp_path / "b":
        write_joiner(root, [JOIN, ADMITTED], [ADMITTED])
        force_new_cluster(root, 1, JOIN.address)
        with closing(opened(root / "s0.1")) as store:
            (raising,) = [entry for entry in log_of(store) if entry.kind is EntryKind.LEVEL]
        level, mark = decode_raise(raising.payload)
        assert level == FLOOR and is_mark(mark)
        marks.add(mark)
    assert len(marks) == 2


@pytest.mark.gate
def test_a_machine_that_was_still_joining_cannot_force_a_new_cluster(tmp_path: Path) -> None:
    unpack(JOINED, tmp_path)
    (tmp_path / "s0.0" / "IDENTITY").unlink()
    (tmp_path / "s0.0" / "CREATING").touch()
    with pytest.raises(Rejected, match="was still joining"):
        force_new_cluster(tmp_path, 0, ADDRESS)
    assert not (tmp_path / ALONE).exists()


@pytest.mark.gate
@pytest.mark.parametrize("server", [[ADMITTED], [ADMITTED, FIRST]])
@pytest.mark.parametrize("removal", [[], [REMOVE], [REMOVE, FIRST]])
@pytest.mark.parametrize("level", [4, LATEST])
def test_a_machine_can_continue_at_any_stage_of_its_removal(
    tmp_path: Path, removal: Log, server: Log, level: int
) -> None:
    write_joiner(tmp_path, [JOIN, ADMITTED, *removal], server, level)
    force_new_cluster(tmp_path, 1, JOIN.address)
    with closing(opened(tmp_path / "m.1")) as store:
        state, me = module.state_in(store), Configuration(frozenset((Member(1, store.identity.disk),)))
    assert state.wanted(0) == state.wanted(MANAGERS) == me
    assert state.addresses == {(0, 1): JOIN.address, (MANAGERS, 1): JOIN.address}
    assert state.numbers_left(0) == state.numbers_left(MANAGERS) == (0,)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("manager", "server", "options", "why"),
    [
        ([], [ADMITTED], {}, "still joining"),
        ([JOIN, ADMITTED], [], {}, "still joining"),
        ([JOIN, ADMITTED, REMOVE], [], {}, "still joining"),
        ([JOIN, ADMITTED], [ADMITTED], {"partitions": 2}, "has 1 of 2 partitions"),
    ],
)
def test_an_unusable_copy_is_left_unchanged(
    tmp_path: Path, manager: Log, server: Log, options: dict[str, int], why: str
) -> None:
    def contents() -> dict[Path, bytes]:
        files = (path for path in tmp_path.rglob("*") if path.is_file() and "lock" not in path.name)
        return {path: read_start(path) for path in files}

    def read_start(path: Path) -> bytes:
        with path.open("rb") as file:
            return file.read(1 << 20)  # The rest of a data file is a hole.

    write_joiner(tmp_path, manager, server, **options)
    before = contents()
    with pytest.raises(Rejected, match=why):
        force_new_cluster(tmp_path, 1, JOIN.address)
    assert contents() == before


@pytest.mark.gate
def test_several_partitions_need_consent_to_partial_transactions(tmp_path: Path) -> None:
    unpack(JOINED, tmp_path)
    (tmp_path / "s1.0").mkdir()
    before = contents(tmp_path)
    with pytest.raises(Rejected, match=r"2 partitions may have stopped .* --allow-partial-transactions"):
        force_new_cluster(tmp_path, 0, ADDRESS)
    assert contents(tmp_path) == before
    with pytest.raises(Rejected, match=r"s1\.0 has no data"):  # the next check
        force_new_cluster(tmp_path, 0, ADDRESS, allow_partial=True)
    (tmp_path / ALONE).write_text("00" * 16)  # An interrupted attempt had the consent.
    with pytest.raises(Rejected, match=r"s1\.0 has no data"):
        force_new_cluster(tmp_path, 0, ADDRESS)


@pytest.mark.gate
def test_one_machine_continues_and_the_others_cannot_return(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def start(number: int, *words: str) -> StoreProcess:
            return stack.enter_context(StoreProcess(tmp_path / str(number), *words))

        first = start(0)
        second, third = (start(number, "--join", first.address) for number in (1, 2))
        wait_until_it_survives(first.address)
        third.signal(signal.SIGKILL)
        third.wait()
        with BlockingClient(first.address) as client:  # the other two machines must have these writes
            client.put(b"k", b"v")
            with client.lock(b"lock") as lock:
                token = lock.token
        second.signal(signal.SIGKILL)
        second.wait()
        words = "start", "--dir", tmp_path / "1"
        line = madkv_refusal(1, *words, "--alone")
        assert f"--alone refused: {first.address} is still running" in line
        first.signal(signal.SIGKILL)
        first.wait()
        again = start(1, "--alone")
        again.wait_for("alone in new cluster")
        assert again.cluster != first.cluster
        with BlockingClient(again.address) as client:
            assert client.get(b"k") == b"v"
            with client.lock(b"lock") as lock:
                assert lock.token > token
        line = madkv_refusal(EXIT_REMOVED, "start", "--dir", tmp_path / "0")
        assert f"the machine at {again.address} has forced the new cluster {again.cluster}" in line
        # The new store restarts normally, and other machines can join it.
        assert again.stop() == 0
        again = start(1)
        assert start(3, "--join", again.address).cluster == again.cluster
