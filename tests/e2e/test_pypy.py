"""A store on PyPy, which frees objects only when its collector runs. `.ci/run` also injects faults into one."""

import os
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import lmdb
import pytest
from prometheus_client.parser import text_string_to_metric_families

from madkv import BlockingClient
from madkv.limits import KIB, NODE_MEMORY_BYTES
from madkv.operate.admin_client import AdminClient
from madkv.operate.backups.consistent_read import read_all
from madkv.storage.data_file import READERS_MAX
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.environment import LIBRARY
from tests.needs import need
from tests.processes import ROOT, free_address
from tools.harness.gateway import RespClient, running_gateway
from tools.harness.interpreters import PYPY
from tools.harness.machines import Machines

pytestmark = pytest.mark.slow

BACKUPS = 200
PAIRS = {b"%c%03d" % (letter, number): bytes(10_000) for letter in b"az" for number in range(30)}
"""More than one page for each partition."""


class Store(Machines):
    """One machine with TLS, two partitions and `--http`."""

    pythons = (PYPY,)

    def __init__(self, root: Path) -> None:
        super().__init__(root, 1, tls=True, partitions=2, splitting=["--splits", "m"])
        self.http = free_address()
        self.options = "--http", self.http, "--log-level", "info"

    def reader_slots(self) -> list[int]:
        """Return how many LMDB reader slots each node holds."""
        slots = []
        for path in self.root.rglob(DATA_FILE):
            with lmdb.open(str(path.parent), readonly=True, lib_version=LIBRARY) as environment:
                owners = [line.split()[0] for line in environment.readers().splitlines()]
            slots.append(sum(owner.isdigit() and int(owner) != os.getpid() for owner in owners))
        return slots


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    need("pypy")
    with Store(tmp_path_factory.mktemp("pypy")) as store:
        with BlockingClient(store.address) as client:
            for key, value in PAIRS.items():
                client.put(key, value)
        assert ["pypy" in Path(each.exe()).name for each in store.processes()] == [True] * 3
        yield store
        assert store.stop()
        assert "Traceback" not in store.log(store.machines[0]).read_text()


class Abandoned(Exception):
    """The client gives up in the middle of a backup."""


def test_finished_and_abandoned_backups_leave_no_reader_slot_behind(store: Store) -> None:
    assert BACKUPS > READERS_MAX
    admin = AdminClient(store.address, store.operator)
    records = []

    def abandon(point: object, page: object) -> None:
        store.wait_until(lambda: store.reader_slots() == [1, 1, 1], "an open view without a reader slot")
        raise Abandoned

    for number in range(BACKUPS):
        read_all(admin, records.clear, lambda point, page: records.extend(page))
        assert {key: value for key, value, _ in records if key in PAIRS} == PAIRS
        if number % 10 == 0:
            with pytest.raises(Abandoned):
                read_all(admin, records.clear, abandon)
        # Each node keeps one slot for its own reads. Only a collection would free a slot that it had merely dropped.
        store.wait_until(lambda: store.reader_slots() == [1, 1, 1], "the release of the reader slots")


def test_the_metrics_report_the_pauses_of_the_collector(store: Store) -> None:
    def has_paused() -> bool:
        with urllib.request.urlopen(f"http://{store.http}/metrics") as response:
            families = text_string_to_metric_families(response.read().decode())
        samples = [sample for family in families for sample in family.samples]
        return any(sample.name == "madkv_gc_pause_seconds_total" and sample.value > 0 for sample in samples)

    store.wait_until(has_paused, "a collection")


def test_sighup_reloads_the_certificates_without_interrupting_the_store(store: Store) -> None:
    (machine,) = store.machines
    store.process(machine).send_signal(signal.SIGHUP)
    store.wait_until(lambda: "reloaded the certificates" in store.log(machine).read_text(), "the reload")
    with BlockingClient(store.address) as client:
        assert client.get(b"z000") == PAIRS[b"z000"]


def test_the_gateway_serves_redis_clients(store: Store, tmp_path: Path) -> None:
    program = PYPY, "-m", "madkv.cli"
    (tmp_path / "password").write_text("sesame")
    options = "--prefix", "redis/", "--password-file", str(tmp_path / "password")
    with (
        running_gateway(store.address, tmp_path / "gateway.log", *options, program=program) as gateway,
        RespClient(gateway.port) as client,
    ):
        assert client("AUTH", "sesame") == "OK"
        assert client("SET", "visits", 41) == "OK"
        assert client("INCR", "visits") == 42


ABANDONED_HANDSHAKES = """
import contextlib, resource
from OpenSSL import SSL
from madkv.rpc.tls_records import new_connection

context = SSL.Context(SSL.TLS_METHOD)
for _ in range(15_000):
    connection = new_connection(context)
    connection.set_accept_state()
    with contextlib.suppress(SSL.WantReadError):
        connection.do_handshake()
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
"""


def test_the_buffers_of_closed_tls_connections_do_not_pile_up() -> None:
    need("pypy")
    peak_kib = int(subprocess.check_output([PYPY, "-c", ABANDONED_HANDSHAKES], cwd=ROOT))
    assert peak_kib * KIB < NODE_MEMORY_BYTES
