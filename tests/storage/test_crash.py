"""Power loss and SIGKILL: acknowledged commits survive, and no commit is partially applied."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from madkv.storage.batch import Batch
from madkv.storage.directory.directory import DATA_FILE
from tests.needs import need, need_linux
from tools.sim.fake_storage import FakeDisk, FakeStorage
from tools.storage import crash, kill
from tools.storage.crash import Expected, Lost, check_images, record
from tools.storage.recording import Disk, Event, build, events
from tools.storage.workload import FIRST_CONFIGURATION, Chunk, Workload, differences, facts, take
from tools.storage.writer import MUTATION_VARIABLE

IMAGES = 100
KILLS = 4
TWIN_CRASHES = 100


@pytest.fixture(scope="module")
def recorder() -> Iterator[Path]:
    """Build the recorder library."""
    need_linux("LD_PRELOAD")
    need("compiler")
    with tempfile.TemporaryDirectory(prefix="madkv-recorder-") as name:
        yield build(Path(name))


@pytest.mark.gate
@pytest.mark.parametrize("seed", [1, 4], ids=["mostly flushes", "mostly appends"])
def test_acknowledged_commits_survive_every_crash(recorder: Path, capsys: pytest.CaptureFixture[str], seed) -> None:
    status = crash.run(IMAGES, seed, first=0)
    assert status == 0, capsys.readouterr().out


@pytest.mark.gate
@pytest.mark.parametrize("mistake", ["sync", "metasync"])
def test_a_missing_sync_is_detected(recorder: Path, tmp_path: Path, mistake: str) -> None:
    """With LMDB's `sync` off nothing is synced; with `metasync` off the meta page is not."""
    assert record(recorder, tmp_path, 1, 60, **{MUTATION_VARIABLE: mistake}).returncode == 0
    assert any(wrong for _, wrong in check_images(tmp_path, 1, range(40)))


@pytest.mark.gate
def test_a_missing_sync_of_the_front_log_is_detected(recorder: Path, tmp_path: Path) -> None:
    assert record(recorder, tmp_path, 5, 60, **{MUTATION_VARIABLE: "front-sync"}).returncode == 0
    assert any(wrong for _, wrong in check_images(tmp_path, 5, range(200)))


@pytest.mark.gate
def test_an_image_that_kills_its_reader_fails_without_stopping_the_run(recorder: Path, tmp_path: Path) -> None:
    """LMDB aborts on an assertion for some unsynced files. Image 340 is one of them."""
    assert record(recorder, tmp_path, 2, 200, **{MUTATION_VARIABLE: "sync"}).returncode == 0
    found = dict(check_images(tmp_path, 2, range(339, 342)))
    assert found[340] == "opening it crashes the process"
    assert all(found.values()) and found[341] != found[340], found


@pytest.mark.gate
def test_the_recording_captures_every_write(recorder: Path, tmp_path: Path) -> None:
    """Replaying the whole recording must reproduce the file, or crash images would miss writes."""
    assert record(recorder, tmp_path, 2, 80).returncode == 0
    disk = Disk()
    for event in events(tmp_path / "recording"):
        if event.file == DATA_FILE:
            disk.take(event)
    assert disk.unsynced == {}
    data = (tmp_path / "store" / DATA_FILE).read_bytes()
    assert data == bytes(disk.synced).ljust(len(data), b"\0")
    assert disk.lengths == [len(data)]


@pytest.mark.gate
def test_images_are_reproducible(recorder: Path, tmp_path: Path) -> None:
    assert record(recorder, tmp_path, 1, 60).returncode == 0
    all_of_them = {number: found for number, *found in crash.images(tmp_path / "recording", 1, range(20))}
    for number in (3, 17):
        ((_, *found),) = crash.images(tmp_path / "recording", 1, range(number, number + 1))
        assert found == all_of_them[number]


def test_the_disk_model_keeps_synced_writes_and_any_subset_of_the_rest() -> None:
    disk = Disk()
    old, new, last = (bytes([value]) * 4096 for value in b"onl")
    for event in (
        Event(b"w", False, 0, old + old),
        Event(b"s", False, 0, b""),
        Event(b"w", False, 0, new),
        Event(b"w", False, 0, last),
        Event(b"w", True, 4096 + 100, b"meta"),
        Event(b"t", False, 5 * 4096, b""),
    ):
        disk.take(event)
    images = [disk.image(Random(seed)) for seed in range(200)]
    assert {length for _, length in images} == {2 * 4096, 5 * 4096}
    second = old[:100] + b"meta" + old[104:]
    assert {bytes(image[4096:8192]) for image, _ in images} == {second}
    sectors = {bytes(image[at : at + 512]) for image, _ in images for at in range(0, 4096, 512)}
    assert sectors == {page[:512] for page in (old, new, last)}
    assert any(len(set(image[:4096])) > 1 for image, _ in images), "some are torn"


def test_mapped_writes_are_rejected() -> None:
    with pytest.raises(AssertionError, match="writes that bypass the recorder"):
        Disk().take(Event(b"m", False, 0, b""))


def test_a_missing_compiler_is_reported(capfd: pytest.CaptureFixture[str]) -> None:
    need_linux("LD_PRELOAD")
    with mock.patch("tools.common.preload.compiler", lambda: None), mock.patch("sys.argv", ["crash", "1"]):
        assert crash.main() == 1
    assert capfd.readouterr().err == "madkv: no C compiler (cc, gcc or clang) found: recorder.c cannot be built\n"


def test_acknowledged_commits_survive_sigkill() -> None:
    reached = list(kill.rounds(seed=1, count=KILLS))
    assert len(reached) == KILLS and reached == sorted(reached)
    assert reached[-1] > 0


def test_a_writer_that_exits_on_its_own_fails_the_run(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "thesis.tex").write_text("years of work")
    with pytest.raises(Lost, match=r"exited unexpectedly: madkv: .*/store holds thesis.tex but no IDENTITY"):
        kill.kill_once(tmp_path / "store", 1, [], 5)


@pytest.mark.gate
def test_the_fake_store_keeps_its_commits_across_a_crash() -> None:
    """Crash the in-memory fake at random points of a workload, and compare it with one that never crashes."""
    workload, store = Workload(4), FakeStorage(FakeDisk(), FIRST_CONFIGURATION)
    random = Random(4)
    for _ in range(TWIN_CRASHES):
        for _ in range(random.randrange(12)):
            step = workload.next()
            take(store, step)
            workload.taken(step)
        expected = facts(store)
        if random.random() < 0.5:
            step = workload.next()
            if not isinstance(step, Chunk):
                if isinstance(step, Batch):
                    store.write(step)  # durable, but `written` is never called
                else:
                    store.install(step)
                workload.taken(step)
                expected = facts(workload.model)
        store = store.crash()
        workload.crashed()
        assert differences(facts(store), expected) == ""


@pytest.mark.gate
@pytest.mark.parametrize("writes", ["lost", "kept"])
@pytest.mark.parametrize("nth", [40, 41])
def test_after_a_failed_sync_nothing_is_acknowledged(recorder: Path, tmp_path: Path, nth: int, writes: str) -> None:
    """The n-th sync fails, either of data pages or of the meta page. The process stops, and both the disk and every
    crash image hold what was acknowledged.
    """
    more = {"MADKV_FAIL_SYNC": str(nth)} | ({"MADKV_FAIL_WRITES": "1"} if writes == "kept" else {})
    done = record(recorder, tmp_path, 6, 1000, **more)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert "a commit failed: mdb_txn_commit: Input/output error" in line
    history = list(events(tmp_path / "recording"))
    assert sum(event.type == b"s" or event.durable for event in history) == nth - 1, "and no sync after it"
    acknowledged = int(done.stdout.split()[-1])
    assert acknowledged > 5
    last = max(at for at, event in enumerate(history) if event.type == b"s" or event.durable)
    assert [event.type for event in history[last:]].count(b"a") <= 1, "the failed commit is not acknowledged"
    assert {wrong for _, wrong in check_images(tmp_path, 6, range(20), at_the_end=True)} == {""}
    crash.check_directory(tmp_path / "store", Expected(6), acknowledged)
    crash.check_writable(tmp_path / "store")


@pytest.mark.slow
@pytest.mark.parametrize("nth", [1, 2, 7, 12])
def test_a_failed_sync_during_creation_is_recoverable(recorder: Path, tmp_path: Path, nth: int) -> None:
    done = record(recorder, tmp_path, 6, 1000, MADKV_FAIL_SYNC=str(nth))
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (1, "", 1), done.stderr
    assert "Input/output error" in done.stderr
    os.unlink(tmp_path / "recording")
    again = record(recorder, tmp_path, 6, 3)
    assert (again.returncode, again.stdout.split()) == (0, ["0", "1", "2", "3"])
