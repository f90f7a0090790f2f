"""With the garbage collector disabled, no request or command leaves an LMDB reader slot or an open file behind.

Each kind runs repeatedly in this process against a real `madkv start`. Every other run is killed just after one of its
requests, which rotates. A file that only reference counting closes fails the test too, through its ResourceWarning.
"""

import gc
import json
import os
import signal
import sys
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest

from madkv import BlockingClient, cli
from madkv.client.io.connection import Connection
from madkv.wire.pending_calls import Caller
from tests.processes import Process, free_address, patient_queries
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("impatient", "signals_as_before")]

RUNS_MIN, ROTATIONS = 20, 3
"""The slots and files are counted exactly, so a leak shows long before they run out."""
SETTLE_SECONDS_MAX = 20.0
"""Less than the 30 s after which the server would give up a backup by itself."""
SERVER = """
import gc, itertools, json, signal, sys

gc.disable()
gc.enable = lambda: None

from madkv.cli import main
from madkv.state.visible import BackupView
from madkv.storage.data_file import DataFile

def report(*_, numbers=itertools.count(1)):
    found = [each for each in gc.get_objects() if type(each) in (BackupView, DataFile)]
    tables = [each.environment.readers() for each in found if type(each) is DataFile]
    slots = max(len(table.splitlines()[1:]) for table in tables)
    print(f"report {next(numbers)}:", json.dumps([slots, len(found) - len(tables)]), flush=True)

signal.signal(signal.SIGUSR2, report)
sys.exit(main(sys.argv[1:]))
"""


class Store(Process):
    """`madkv start` without a garbage collector."""

    def __init__(self, root: Path, *words: str) -> None:
        self.root, self.address, self._reports = root, free_address(), count(1)
        start = "start", self.address, "--dir", root / "data", *words
        super().__init__([sys.executable, "-W", "always::ResourceWarning", "-c", SERVER, *start])

    def files(self) -> int:
        return int(psutil.Process(self.pid).num_fds())

    def slots_and_views(self) -> list[int]:
        """Return the most reader slots that one of its nodes uses, and the number of read views in memory."""
        self.signal(signal.SIGUSR2)
        return list(json.loads(self.wait_for(rf"report {next(self._reports)}: (.*)")[1]))


@contextmanager
def started(root: Path, *words: str) -> Iterator[Store]:
    with Store(root, *words) as store:
        store.wait_for("serving on")
        yield store


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with started(tmp_path_factory.mktemp("plain")) as store:
        yield store


@pytest.fixture(scope="module")
def tls_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with started(tmp_path_factory.mktemp("tls"), "--secure") as store:
        yield store


class Killer:
    """Counts the requests that this process sends, and kills the run after a chosen one."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent = self.last = 0
        for owner, name in ((Caller, "post"), (Connection, "call_fast")):
            monkeypatch.setattr(owner, name, self._counted(getattr(owner, name)))

    def _counted(self, send: Callable[..., Any]) -> Callable[..., Any]:
        def counted(connection: Caller, *arguments: Any) -> Any:
            result = send(connection, *arguments)
            self.sent += 1
            if self.sent == self.last:
                if not threading.current_thread().daemon:
                    raise KeyboardInterrupt
                connection.drop("killed")  # Ctrl-C never reaches the thread that runs locks and live copies
            return result

        return counted


@pytest.fixture
def killer(monkeypatch: pytest.MonkeyPatch) -> Iterator[Killer]:
    """Also disables the collector, which `madkv` would enable, and saves the time to build its parser."""
    enable = gc.enable
    monkeypatch.setattr(gc, "enable", lambda: None)
    monkeypatch.setattr(cli, "_parser", cache(cli._parser))
    gc.disable()
    try:
        with patient_queries(), mock.patch.dict(os.environ):  # a command exports its TLS files
            yield Killer(monkeypatch)
    finally:
        enable()


def check(store: Store, killer: Killer, run: Callable[[], object], reset: Callable[[], object] = lambda: None) -> None:
    """Repeat `run`, and compare what both processes hold with what they held after its first time."""
    run()
    reset()
    own_files, files, requests = psutil.Process().num_fds(), store.files(), 0
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always", ResourceWarning)
        for number in count():
            if number >= max(RUNS_MIN, 2 * ROTATIONS * requests):
                break
            killer.sent, killer.last = 0, 1 + number // 2 % requests if number % 2 and requests else 0
            with suppress(KeyboardInterrupt) if killer.last else nullcontext():
                run()
            if not killer.last:
                requests = killer.sent
            killer.last = 0
            reset()
        assert psutil.Process().num_fds() <= own_files
    assert [str(each.message) for each in warned if each.category is ResourceWarning] == []

    def has_settled() -> bool:
        slots, views = store.slots_and_views()
        # A node keeps its own reader, and py-lmdb one spare transaction.
        return store.files() <= files and slots <= 2 and views == 0

    def describe() -> str:
        slots, views = store.slots_and_views()
        return f"{store.files() - files} more files, {slots} slots, {views} read views"

    # The server may not have seen the last connections close yet.
    wait_until(has_settled, describe, seconds=SETTLE_SECONDS_MAX, poll_seconds=0.2)
    assert "ResourceWarning" not in store.output


def fill(store: Store) -> None:
    """Leave three pages of pairs, and a key with a TTL, for which a backup opens a second reader."""
    with BlockingClient(store.address) as client:
        client.delete_range(start="")
        client.put_many({f"page/{number}": bytes(1 << 18) for number in range(2)})
        client.put("session", "1", seconds=3600)


def watch(client: BlockingClient) -> None:
    with closing(client.watch(prefix="watched")) as changes:
        next(changes)
        client.put("watched", value := os.urandom(8))
        while next(changes).value != value:
            pass


def enter(block: Any) -> None:
    with block:
        pass


REQUESTS: dict[str, Callable[[BlockingClient], object]] = {
    "get": lambda client: client.get("session"),
    "get_many": lambda client: client.get_many(["a", "session"]),
    "seconds_left": lambda client: client.seconds_left("session"),
    "put": lambda client: client.put("a", "1"),
    "put with a TTL": lambda client: client.put("a", "1", seconds=60),
    "put_many": lambda client: client.put_many({"a": "1", "b": "2"}),
    "swap": lambda client: client.swap("a", "1"),
    "compare_and_swap": lambda client: client.compare_and_swap("a", None, "1"),
    "add": lambda client: client.add("number", 1),
    "expire": lambda client: client.expire("session", 3600),
    "delete": lambda client: client.delete("a"),
    "delete_range": lambda client: client.delete_range(prefix="a"),
    "scan": lambda client: client.scan(prefix=""),
    "pairs": lambda client: list(client.pairs()),
    "transact": lambda client: client.transact(lambda txn: txn.put("a", txn.get("session"))),
    "watch": watch,
    "live_copy": lambda client: enter(client.live_copy(prefix="session")),
    "lock": lambda client: enter(client.lock(os.urandom(8).hex())),
    "semaphore": lambda client: enter(client.semaphore(os.urandom(8).hex(), 2)),
}


@pytest.mark.gate
@pytest.mark.parametrize("name", REQUESTS)
def test_requests_leave_nothing_behind(store: Store, killer: Killer, name: str) -> None:
    def run() -> None:
        with closing(BlockingClient(store.address, notice=lambda line: None)) as client:
            REQUESTS[name](client)

    fill(store)
    check(store, killer, run)


def command(killer: Killer, status: int, *words: object) -> Callable[[], None]:
    """Return a function that runs `madkv`, which must exit with `status` unless it is killed."""

    def run() -> None:
        assert cli.main(list(map(str, words))) == status or killer.last

    return run


COMMANDS = {
    "status": 0,
    "backup pairs.backup --force": 0,
    "export": 0,
    "import pairs.jsonl": 0,
    "put a 1": 0,
    "get session": 0,
    "list": 0,
    "delete --prefix a": 0,
    "finish-upgrade": 0,
    "transfer-leader s0.0": 0,
    "move s0.0=ADDRESS": 0,
    "replace-disk s0.0": 1,
    "remove ADDRESS": 1,
    "new-ca": 1,
}
"""Each command's exit status. A store of one machine refuses to lose it, but only after it has been queried."""


@pytest.mark.parametrize("line", COMMANDS)
def test_commands_leave_nothing_behind(
    store: Store, killer: Killer, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(store)
    monkeypatch.chdir(store.root)
    Path("pairs.jsonl").write_text('{"key": "a", "value": "1"}\n')
    words = line.replace("ADDRESS", store.address).split()
    check(store, killer, command(killer, COMMANDS[line], *words, "--address", store.address))


def test_restores_leave_nothing_behind(store: Store, killer: Killer, tmp_path: Path) -> None:
    def empty() -> None:
        with closing(BlockingClient(store.address)) as client:
            client.delete_range(start="")

    empty()
    command(killer, 0, "put", "a", "1", "--address", store.address)()
    command(killer, 0, "backup", tmp_path / "backup", "--address", store.address)()
    empty()
    check(store, killer, command(killer, 0, "restore", tmp_path / "backup", "--address", store.address), empty)


@pytest.mark.parametrize("line", ["allow web --write web/", "revoke web", "access", "invite shop --read shop/"])
def test_commands_for_rights_leave_nothing_behind(tls_store: Store, killer: Killer, line: str) -> None:
    command(killer, 0, "allow", "web", "--read", "web/", "--dir", tls_store.root / "data")()
    check(tls_store, killer, command(killer, 0, *line.split(), "--dir", tls_store.root / "data"))


@pytest.mark.parametrize("name", ["check", "compact"])
def test_commands_for_stopped_stores_leave_nothing_behind(
    store: Store, killer: Killer, name: str, tmp_path: Path
) -> None:
    with started(tmp_path):
        pass
    check(store, killer, command(killer, 0, name, tmp_path / "data"))
