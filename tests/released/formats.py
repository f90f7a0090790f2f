"""Print what level 1 looks like as bytes: entries, messages, rows and records, as JSON.

    python tests/released/formats.py >tests/released/level1.json

writes them as the version has them that `madkv` is imported from. `level1.json` comes from commit e9d9a0f.
"""

import json
from typing import Any

from madkv.manager.placement import ClusterFSM
from madkv.raft import messages
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import Append, Entry, EntryKind, HardState, SnapshotChunk
from madkv.ranges import KeyRange, Ownership
from madkv.settings import Settings
from madkv.state import operations, session_rows
from madkv.state.operations import CloseSession, FillManager, Found, OpenSession, Own, Register, Vacate
from madkv.state.state_machine import StateMachine
from madkv.storage import records
from madkv.storage.batch import Batch
from madkv.storage.directory import Identity
from madkv.storage.memory import MemoryStore
from madkv.wire.peer import Encoder
from tools.sim.fake_storage import FakeDisk, FakeStorage


def write(kind: int, key: bytes, value: bytes = b"", session: int = 0, sequence: int = 0, floor: int = 0) -> Any:
    """Return the operation of one write. Versions after the first one put writes into batches."""
    if hasattr(operations, "WriteKind"):
        return operations.Write(operations.WriteKind(kind), key, value, session, sequence, floor)
    from madkv.wire.writes import single

    return operations.WriteBatch((single(kind, key, value, session, sequence, floor),))


PUT, SWAP, DELETE = KINDS = 1, 2, 3
A, B = Member(0, b"a" * 16), Member(1, b"b" * 16)
MEMBERS = Configuration(frozenset([A, B]), frozenset([Member(2, b"c" * 16)]))
FOUND = Found(Settings(1, (("host", 1), ("::1", 2)), (b"k",)), Configuration(frozenset([A])), ((b"", 0), (b"k", 1)))
OPERATIONS = (
    write(PUT, b"key", b"value", 7, 8, 6),
    write(SWAP, b"key", b""),
    write(DELETE, b"key"),
    OpenSession(b"i" * 16),
    CloseSession(9),
    Own(Ownership(3, (KeyRange(b"a", b"b"), KeyRange(b"c")))),
    FOUND,
    Register(1, 0, b"d" * 16, (), True),
    Vacate(0, 1),
    FillManager(1, b"e" * 16),
)
SERVERS = (
    OpenSession(b"i" * 16),
    OpenSession(b"j" * 16),
    Own(Ownership(1, (KeyRange(b""),))),
    *(write(kind, b"k%d" % number, b"", 1, number, 1) for number, kind in enumerate([*KINDS, *KINDS], 1)),
)
MANAGERS = (FOUND, Register(0, 0, b"d" * 16, ()), Register(1, 0, b"f" * 16, ()), FillManager(1, b"e" * 16))


def message_of(kind: Any) -> Any:
    """Return a message of this kind, with a number of its own in each field."""
    values: dict[str, Any] = {"sender": A, "to": B}
    for number, name in enumerate(kind.__attrs_attrs__, 1):
        values.setdefault(name.name, name.type is bool or number)
    if kind is Append:
        entries = (Entry(5, 1, EntryKind.NOOP), Entry(6, 2, EntryKind.OPERATION, b"payload"))
        values |= {"previous_index": 4, "entries": (*entries, Entry(7, 2, EntryKind.CONFIGURATION, MEMBERS.encode()))}
    elif kind is SnapshotChunk:
        values |= {"configuration": MEMBERS, "data": b"data", "level": 1}
    known = {attribute.name for attribute in kind.__attrs_attrs__}
    return kind(**{name: value for name, value in values.items() if name in known})


def rows_after(machine: Any, steps: Any) -> dict[bytes, bytes | None]:
    """Return the rows that a machine writes after these operations."""
    for index, operation in enumerate(steps, 1):
        machine.apply(index, 1000 * index, operation)
    rows: dict[bytes, bytes | None] = machine.take_changes()
    return rows


def snapshot(rows: dict[bytes, bytes | None]) -> bytes:
    """Return a whole snapshot of a store with these sessions."""
    storage = FakeStorage(FakeDisk(), MEMBERS)
    entry = Entry(1, 1, EntryKind.OPERATION, b"payload")
    storage.write(Batch(HardState(1), (entry,), {b"key": b"value", b"l": b""}, rows, applied_index=1))
    return storage.open_snapshot().chunk


def formats() -> dict[str, str]:
    """Return all encoded samples as hex strings, keyed by name."""
    found = {f"entry {number}": operations.encode(1234, each) for number, each in enumerate(OPERATIONS)}
    kinds = [kind for kind in vars(messages).values() if isinstance(kind, type) and issubclass(kind, messages.Message)]
    for kind in kinds:
        if kind is not messages.Message:
            name = "SnapshotPiece" if kind is SnapshotChunk else kind.__name__  # its name in the record
            found[f"message {name}"] = Encoder().encode(message_of(kind))
    servers, managers = rows_after(StateMachine(MemoryStore()), SERVERS), rows_after(ClusterFSM(), MANAGERS)
    for name, rows in (("server", servers), ("manager", managers)):
        found |= {f"row of a {name} {key!r}": row or b"" for key, row in rows.items()}
    found["row of a session"] = session_rows.encode_session(b"i" * 16, 2, 3, True)
    found["snapshot"] = snapshot(servers)
    found["record of an entry"] = records.encode_entry(Entry(5, 2, EntryKind.OPERATION, b"payload"))
    found["hard state"] = records.encode_hard_state(HardState(5, B))
    found["meta"] = records.encode_meta(records.Meta(1, 2, 3, 1, 0, MEMBERS, MEMBERS))
    found["IDENTITY"] = Identity("cluster", "s0.1", b"d" * 16).to_json().encode()
    return {name: data.hex() for name, data in found.items()}


if __name__ == "__main__":
    print(json.dumps(formats(), indent=1))
