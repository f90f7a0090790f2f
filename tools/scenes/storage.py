"""Scenes on one real, file-backed store: what it writes, and what survives a power loss.

`power_is_cut` traces what `tools.storage.crash` tests: a process runs a workload on a store while its writes and syncs
are recorded. A power loss is simulated after each of them, discarding everything that was not synced.
"""

from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing, suppress
from multiprocessing import get_context
from pathlib import Path
from shutil import copy, rmtree
from typing import Any
from unittest import mock

import attrs

from madkv.errors import MadKVError
from madkv.levels import FLOOR
from madkv.raft.log import RaftLog
from madkv.raft.messages import Entry, EntryKind
from madkv.storage.batch import Batch, Table
from madkv.storage.directory.directory import IDENTITY_FILE, read_identity
from madkv.storage.durable import DurableStorage
from madkv.storage.snapshot import PAIRS, records_of
from tools.common.entry_point import need_linux
from tools.scenes.sandbox import GuaranteeViolated, Sandbox
from tools.sim.fake_storage import FakeDisk, FakeStorage
from tools.sim.trace.describe import shown, span
from tools.sim.trace.events import Kind
from tools.storage.crash import Lost, check_directory, expected_of, record
from tools.storage.recording import Disks, Images, build, events, write_images
from tools.storage.workload import FIRST_CONFIGURATION, Chunk, Step, Workload, take
from tools.storage.writer import open_store

STEPS = 80
STEPS_FIRST = 3
"""Steps before the first power loss."""
STEPS_SHOWN = 8
"""Steps shown before the failing power loss."""
KEY = b"k"
ENTRIES = tuple(Entry(index, 1, EntryKind.OPERATION, b"%d" % index) for index in (1, 2))
OLD_LEVEL = FLOOR - 1
SURVIVES = "Acknowledged writes survive a power loss (persistent state in Figure 2)"
SNAPSHOT = "A snapshot names the last entry that it includes (last included index in Figure 13)"
LAYOUT = "An older version never sees data of a newer format level"
BELONGS = "The state on disk matches its recorded applied index (lastApplied in Figure 2)"
OPENS = "A store can be reopened after a power loss"


# --- Power loss ------------------------------------------------------------------------------------------------------


def power_is_cut(sandbox: Sandbox) -> None:
    """A store runs a replica's workload, with a power loss after each of its writes and syncs."""
    need_linux("./justw sim::replay", "a recorder that is loaded into the writer")
    done = record(build(sandbox.path), sandbox.path, sandbox.seed, STEPS)
    assert done.returncode == 0, done.stderr
    reader = ProcessPoolExecutor(1, get_context("spawn"))  # A corrupt file can crash the process that reads it.
    directory = sandbox.path / "image"
    workload = Workload(sandbox.seed)
    try:
        for acknowledged, files in _crash_images(sandbox.path / "recording"):
            directory.mkdir()
            copy(sandbox.path / "store" / IDENTITY_FILE, directory)
            write_images(directory, files)
            try:
                wrong = reader.submit(_find_violation, directory, sandbox.seed, acknowledged).result()
            except BrokenProcessPool:
                wrong = OPENS, "The process that opens it crashes."
            rmtree(directory)
            if wrong:
                _tell_steps(sandbox, workload, acknowledged)
                raise GuaranteeViolated(*wrong)
    finally:
        reader.shutdown()
    _tell_steps(sandbox, workload, STEPS)


def _crash_images(recording: Path) -> Iterator[tuple[int, Images]]:
    """Yield the acknowledged step count and the surviving files, after each sync and each acknowledgement."""
    disk = Disks()
    for event in events(recording):
        disk.take(event)
        if (disk.acknowledged or 0) >= STEPS_FIRST and (event.durable or event.type in (b"s", b"a")):
            assert disk.acknowledged is not None
            yield disk.acknowledged, disk.synced()


def _tell_steps(sandbox: Sandbox, workload: Workload, acknowledged: int) -> None:
    """Report the last steps before a power loss, and the one in progress."""
    for number in range(acknowledged):
        step = workload.next()
        workload.taken(step)
        sandbox.step = number
        if number >= acknowledged - STEPS_SHOWN:
            sandbox.tell(_text_of(step))
    if acknowledged < STEPS:
        sandbox.tell(f"starts a step: {_text_of(workload.next())}")
    sandbox.tell("loses power, and is opened again", Kind.FAULT)


def _text_of(step: Step) -> str:
    if isinstance(step, Chunk):
        return f"receives a chunk of a snapshot up to entry {step.head.last_index}"
    if not isinstance(step, Batch):
        return f"switches to the snapshot up to entry {step.last_index}"
    parts = []
    if step.hard_state is not None:
        vote = step.hard_state.voted_for
        parts.append(f"term {step.hard_state.term}" + (f" and the vote for r{vote.replica}" if vote else ""))
    if step.entries:
        first, last = step.entries[0], step.entries[-1]
        parts.append(f"{span(first.index, last.index)} of term {last.term}")
    if step.applied_index is not None:
        parts.append(f"the data up to entry {step.applied_index}")
    text = f"writes {', '.join(parts)}" if parts else "writes nothing new"
    return text + (f"; compacts its log up to entry {step.compact_to}" if step.compact_to is not None else "")


def _find_violation(directory: Path, seed: int, acknowledged: int) -> tuple[str, ...]:
    """Return the guarantee that a store violates after a power loss, with evidence; empty if there is none."""
    try:
        check_directory(directory, expected_of(seed), acknowledged)
    except Lost as error:
        try:
            store = open_store(directory, sync=False)
        except MadKVError:
            return OPENS, str(error)
        try:
            return _compared(store, *(_expected(seed, steps) for steps in (acknowledged, acknowledged + 1)))
        finally:
            store.close()
    return ()


def _expected(seed: int, steps: int) -> Any:
    """Return the reference store after this many steps."""
    workload = Workload(seed)
    for _ in range(steps):
        workload.taken(workload.next())
    return workload.model


def _compared(store: Any, expected: Any, next_one: Any) -> tuple[str, ...]:
    """Return the guarantee violated, with evidence, by a store that should match one of two reference stores."""

    def claims(each: Any) -> tuple[Any, ...]:
        return each.last_index, each.applied_index, each.hard_state

    if claims(store) == claims(next_one):
        expected = next_one
    last, applied = expected.last_index, expected.applied_index
    if store.last_index < last:
        return SURVIVES, f"Entry {last} was acknowledged. The log on the disk ends with entry {store.last_index}."
    if store.hard_state != expected.hard_state:
        return SURVIVES, f"Term {expected.hard_state.term} was acknowledged. The disk holds {store.hard_state}."
    if store.applied_index < applied:
        return SURVIVES, f"Data up to entry {applied} was acknowledged. The disk has it up to {store.applied_index}."
    claim = f"The store records an applied index of {store.applied_index}."
    return BELONGS, claim, _first_difference(dict(store.walk()), dict(expected.walk()))


def _first_difference(found: Table, wanted: Table) -> str:
    for key in sorted({*found, *wanted}):
        has, should = (_value_text(table.get(key)) for table in (found, wanted))
        if has != should:
            return f"{shown(key)} has {has}, but at that index it should have {should}."
    return "The sessions or the start of the log do not match that index."


def _value_text(value: bytes | None) -> str:
    return "no value" if value is None else f"the value {shown(value)}"


# --- Races -----------------------------------------------------------------------------------------------------------


def snapshot_is_opened_during_a_write(sandbox: Sandbox) -> None:
    """A snapshot is opened after a write has reached the disk, but before the replica has been notified."""
    store = open_store(sandbox.path, sync=False)
    try:
        take(store, Batch(entries=ENTRIES, pairs={KEY: b"1"}, applied_index=1))
        sandbox.tell("writes entries 1 to 2, and the data up to entry 1")
        store.write(Batch(pairs={KEY: b"2"}, applied_index=2))
        sandbox.tell("writes the data up to entry 2; the replica does not know yet that this is done")
        reader = store.open_snapshot()
        last = reader.head.last_index
        pairs = {key: value for table, key, value in records_of(reader.chunk) if table == PAIRS}
        reader.close()
        sandbox.tell(
            f"opens a snapshot up to entry {last}, in which {shown(KEY)} is {shown(pairs[KEY])}", Kind.SNAPSHOT
        )
        if pairs[KEY] != b"%d" % last:
            raise GuaranteeViolated(SNAPSHOT, f"Entry {last} has set {shown(KEY)} to {last}. The snapshot differs.")
    finally:
        store.close()


def power_is_cut_when_the_layout_is_raised(sandbox: Sandbox) -> None:
    """Power is lost just before the store marks an older version's directory with a newer format level."""
    store = _open_old_store(sandbox)
    sandbox.tell("starts writing entries 1 to 2")
    with mock.patch.object(DurableStorage, "_raise_layout", side_effect=_PowerLoss), suppress(_PowerLoss):
        store.write(Batch(entries=ENTRIES))
    store.close()
    sandbox.tell("loses power before it can acknowledge them", Kind.FAULT)
    with closing(open_store(sandbox.path, sync=False)) as store:
        if store.last_index:
            _start_the_older_version(sandbox)


def snapshot_reaches_an_old_directory(sandbox: Sandbox) -> None:
    """A store in an older version's directory receives a snapshot. The operator then starts that version again."""
    with closing(_open_old_store(sandbox)) as store, closing(open_store(sandbox.path / "source", sync=False)) as source:
        take(source, Batch(entries=ENTRIES, pairs={KEY: b"2"}, applied_index=2))
        with closing(source.open_snapshot()) as reader:
            take(store, Chunk(reader.head, 0, reader.chunk))
    sandbox.tell("writes the first part of a snapshot", Kind.SNAPSHOT)
    _start_the_older_version(sandbox)


def _open_old_store(sandbox: Sandbox) -> DurableStorage:
    """Open an empty store that a version without the floor level has created."""
    with closing(open_store(sandbox.path, sync=False)) as store:
        identity = attrs.evolve(store.identity, layout=OLD_LEVEL)
    (sandbox.path / IDENTITY_FILE).write_text(identity.to_json())
    sandbox.tell(f"is upgraded from a version that knows the format levels up to {OLD_LEVEL}", Kind.ROLE)
    return open_store(sandbox.path, sync=False)


def _start_the_older_version(sandbox: Sandbox) -> None:
    """Check that the older version would refuse the directory, to which this one has written."""
    layout = read_identity(sandbox.path).layout
    opens = "opens the directory" if layout == OLD_LEVEL else f"refuses the directory: it is marked with level {layout}"
    sandbox.tell(f"is started with the older version, which {opens}", Kind.ROLE)
    if layout == OLD_LEVEL:
        raise GuaranteeViolated(LAYOUT, f"The directory has data of level {FLOOR}, and is marked with level {layout}.")


def two_writes_are_under_way(sandbox: Sandbox) -> None:
    """A log receives a new leader's entries while the entries that they replace are still being written.

    This exercises only the log. A whole replica has one write in flight at a time, which masks the bug.
    """
    log = RaftLog(FakeStorage(FakeDisk(), FIRST_CONFIGURATION))
    for term in (1, 2):
        if term == 2:
            log.truncate(1)
        for index in (1, 2):
            log.append(Entry(index, term, EntryKind.NOOP, b""))
        log.take_unpersisted(2)
        sandbox.tell(f"starts writing entries 1 to 2 of term {term}" + (" in place of the others" if term == 2 else ""))
    log.persisted(2, 1)
    sandbox.tell("has written entries 1 to 2 of term 1")
    if log.stable_index:
        why = f"The log counts entry {log.stable_index} of term 2 as durable, but the disk has the entries from term 1."
        raise GuaranteeViolated(
            "A replica counts only entries that are on its disk (persistent state in Figure 2)", why
        )


class _PowerLoss(Exception):
    """Aborts a write, as a power loss would."""


SCRIPTS = (
    power_is_cut,
    snapshot_is_opened_during_a_write,
    power_is_cut_when_the_layout_is_raised,
    snapshot_reaches_an_old_directory,
    two_writes_are_under_way,
)
