"""Forward compatibility: how the first release's actual code handles messages and data from a newer version."""

import json
import subprocess
from pathlib import Path

import attrs
import pytest

from madkv.raft.configuration import Configuration
from madkv.raft.messages import Append, Entry, EntryKind
from madkv.state.operations import RaiseLevel, encode
from madkv.storage.batch import Batch
from madkv.wire import codec
from tests.files import contents
from tests.operate.sample_backup import write as write_backup
from tools.fixtures.peers import hello_fields, member, raft_box, snapshot_piece
from tools.fixtures.stores import commit, entries, opened
from tools.harness import released

pytestmark = pytest.mark.usefixtures("git_history")

LISTENING = """
import json
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import formatEvent, globalLogPublisher
from madkv.raft.configuration import Member
from madkv.server.peer_port import PeerFactory
from madkv.server.peers import PeerLinks
from madkv.wire.boxes import parse_boxes

lines, found = [], []
globalLogPublisher.addObserver(lambda event: lines.append(formatEvent(event)))
for boxes in json.loads(sys.stdin.read()):
    clock, received = Clock(), []
    factory, me = PeerFactory(clock), Member(0, b"d" * 16)
    peers = {1: ("127.0.0.1", 1001), 2: ("127.0.0.1", 1002)}
    factory.attach(PeerLinks(clock, "0123456789abcdef", "s0", me, 1000, peers, received.append, print))
    protocol, transport, answers = factory.buildProtocol(None), StringTransport(), []
    protocol.makeConnection(transport)
    for box in boxes:
        protocol.dataReceived(bytes.fromhex(box))
    parse_boxes(transport.value(), answers)
    codes = [answer.get(b"_error_code", b"").decode() for answer in answers]
    found.append([codes, len(received), transport.disconnecting or transport.disconnected])
print(json.dumps([found, lines]))
"""
HELLO = codec.request(1, codec.PEER_HELLO, hello_fields())


@pytest.fixture(scope="module")
def installed() -> Path:
    return released.shared()


def append(kind: EntryKind, payload: bytes) -> bytes:
    sender, to = member(1), member(0)
    entry = Entry(1, 1, kind, payload)
    return raft_box(Append(sender, to, 1, previous_index=0, previous_term=0, entries=(entry,), commit_index=0))


@pytest.mark.gate
def test_the_first_release_rejects_newer_messages(installed: Path) -> None:
    """Messages above level 1 never reach the replica, while level 1 messages do."""
    piece = snapshot_piece(1, 0, b"")
    newer_piece = attrs.evolve(piece, level=2)
    cases = (
        ([HELLO, append(EntryKind.CONFIGURATION, Configuration(frozenset([member(0)])).encode())], [[""], 1, False]),
        ([HELLO, append(EntryKind.LEVEL, encode(0, RaiseLevel(2)))], [[""], 0, True]),
        ([HELLO, raft_box(piece)], [[""], 1, False]),
        ([HELLO, raft_box(newer_piece)], [[""], 0, True]),
        ([codec.request(1, codec.KNOWN_LEVEL, b"")], [["UNHANDLED"], 0, True]),
        ([codec.request(1, codec.PEER_HELLO, hello_fields(version=2))], [["VERSION_MISMATCH"], 0, True]),
    )
    asked = json.dumps([[box.hex() for box in boxes] for boxes, _ in cases])
    command = released.python(installed, LISTENING)
    done = subprocess.run(command, input=asked, capture_output=True, text=True, check=True)
    found, lines = json.loads(done.stdout)
    assert found == [expected for _, expected in cases]
    assert any("this replica speaks version 1, the other one version 2" in line for line in lines)


OPENING = """
from pathlib import Path
from madkv.errors import MadKVError
from madkv.raft.configuration import Configuration
from madkv.storage.directory import Directory
from madkv.storage.durable import DurableStorage

try:
    store = DurableStorage(Directory(Path(sys.argv[1]), "c", "n", bytes(16)), Configuration(frozenset()))
    print(store.last_index)
    store.close()
except MadKVError as error:
    print(error)
"""


@pytest.mark.gate
def test_the_first_release_opens_level_1_and_leaves_newer_directories_unchanged(
    installed: Path, tmp_path: Path
) -> None:
    """A level 1 directory still opens after this version has used it, so any node can be downgraded."""

    def output_of_the_first_release() -> str:
        command = [*released.python(installed, OPENING), str(path)]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    path = tmp_path / "store"
    store = opened(str(path))
    commit(store, Batch(entries=entries(1, 7), applied_index=5))
    store.close()
    assert output_of_the_first_release() == "7"
    store = opened(str(path))
    commit(store, Batch(entries=(Entry(8, 1, EntryKind.LEVEL, encode(0, RaiseLevel(2))),)))
    store.close()
    before = contents(path)
    assert output_of_the_first_release() == f"{path} has layout 2; this version of MadKV knows layout 1"
    assert contents(path) == before


def test_the_first_release_reads_a_backup_of_this_version(installed: Path, tmp_path: Path) -> None:
    """Restoring a backup is the only way to downgrade once the format level has been raised."""
    backup = tmp_path / "backup"
    write_backup(backup, ttls=False)
    done = subprocess.run(released.madkv(installed, "check", str(backup)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
