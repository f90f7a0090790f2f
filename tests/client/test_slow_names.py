"""A host name that resolves slowly delays neither calls to other machines, nor the end of the program."""

import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from madkv.system import lookups
from madkv.system.lookups import KEPT_SECONDS, QUERIES_PER_ADDRESS_MAX, SLOW_SECONDS, Lookup
from tests.processes import COMMAND_SECONDS_MAX, ROOT
from tools.harness.cluster import Cluster

RESOLVER = """
import _thread, socket, sys
from time import sleep
real = socket.getaddrinfo
def resolve(host, *rest, **named):
    name = host.decode() if isinstance(host, bytes) else host
    if name.startswith("slow"):
        sleep(3600)
    return real("127.0.0.1" if name.endswith(".test") else host, *rest, **named)
socket.getaddrinfo = resolve
port = int(sys.argv[1])
ADDRESSES = f"slow.test:1,quick.test:{port}"
"""
BLOCKING = """
from madkv import BlockingClient
with BlockingClient(ADDRESSES) as store:
    print(store.get("k"))
"""
PROGRAMS = {
    "blocking": BLOCKING,
    "gevent": f"from gevent import monkey; monkey.patch_all(){BLOCKING}",
    "asyncio": """
import asyncio
from madkv import AsyncClient
async def main():
    async with AsyncClient(ADDRESSES) as store:
        print(await store.get("k"))
asyncio.run(main())
""",
    # Nodes and the gateway connect with `dial` too. Here it has more slow lookups than the reactor has threads.
    "twisted": """
from twisted.internet.defer import Deferred
from twisted.internet.task import react
from madkv import TwistedClient
from madkv.rpc.client import dial
async def main(reactor):
    for number in range(20):
        dial(reactor, (f"slow{number}.test", 1), None, tls=None).addErrback(lambda failure: None)
    store = TwistedClient(reactor, ADDRESSES)
    print(await store.get("k"))
    await store.close()
react(lambda reactor: Deferred.fromCoroutine(main(reactor)))
""",
    "line client": """
from madkv.client.__main__ import _Client
print(_Client(None, ADDRESSES).get(b"k"))
""",
    "operator": """
from madkv.operate.admin_client import AdminClient
from madkv.status import query
query.QUERY_TIMEOUT_SECONDS = 5
print(AdminClient(ADDRESSES).first_key(0))
""",
    "forked child": """
import os
from madkv.system.lookups import Lookup
socket.getaddrinfo = lambda *_, **__: sleep(3600)
Lookup(b"quick.test", port)
socket.getaddrinfo = resolve
if os.fork():
    sys.exit(os.wait()[1])
lookup = Lookup(b"quick.test", port, 60)
while not lookup.result():
    sleep(0.01)
print(None)
""",
}


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster.local(tmp_path_factory.mktemp("cluster"), 1, 1, 1) as cluster:
        yield cluster.address.rpartition(":")[2]


@pytest.mark.gate
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_finishes_although_a_name_never_resolves(port: str, program: str) -> None:
    command = [sys.executable, "-c", RESOLVER + PROGRAMS[program], port]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX, check=False)
    assert (done.returncode, done.stdout) == (0, "None\n") and "Traceback" not in done.stderr, done


class Resolver:
    """Stands in for `getaddrinfo` and the clock. A query blocks if it starts while `is_slow` is set."""

    allocate_lock = staticmethod(threading.Lock)

    def __init__(self) -> None:
        self.now, self.is_slow, self.threads = 100.0, True, 0
        self.released = threading.Event()

    def start_new_thread(self, function, arguments) -> None:
        self.threads += 1
        gate = self.released.wait if self.is_slow else lambda: None
        getaddrinfo, *others = arguments

        def gated(*address, **options):
            gate()
            return getaddrinfo(*address, **options)

        threading.Thread(target=function, args=(gated, *others), daemon=True).start()


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver = Resolver()
    monkeypatch.setattr(lookups, "_queries", {})
    monkeypatch.setattr(lookups, "_thread", resolver)
    monkeypatch.setattr(lookups, "time", SimpleNamespace(monotonic=lambda: resolver.now))
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, port, **_: [(host, port)])
    yield resolver
    resolver.released.set()


def result_of(lookup: Lookup) -> list:
    while (found := lookup.result()) is None:
        time.sleep(lookup.pause_seconds)
    return found


@pytest.mark.parametrize("host", ["192.0.2.1", b"192.0.2.1", "::1"])
def test_an_ip_address_needs_no_thread(resolver: Resolver, host: str) -> None:
    assert (Lookup(host, 1).result(), resolver.threads) == ([(host, 1)], 0)


def test_retries_of_a_slow_name_use_a_bounded_number_of_threads(resolver: Resolver) -> None:
    assert [Lookup("kv0", 1).result() for _ in range(50)] == [None] * 50
    assert resolver.threads == 1
    for _ in range(50):
        resolver.now += SLOW_SECONDS
        Lookup("kv0", 1)
    assert resolver.threads == QUERIES_PER_ADDRESS_MAX


def test_a_name_that_is_back_does_not_wait_for_its_old_query(resolver: Resolver) -> None:
    Lookup("kv0", 1)
    resolver.now, resolver.is_slow = resolver.now + SLOW_SECONDS, False
    assert result_of(Lookup("kv0", 1)) == [("kv0", 1)]


def test_a_late_answer_serves_the_next_attempts_for_a_while(resolver: Resolver) -> None:
    first, patient = Lookup("kv0", 1), Lookup("kv0", 1, 60)
    resolver.now += 10
    with pytest.raises(socket.gaierror, match="the name kv0 did not resolve in time"):
        first.result()
    resolver.released.set()
    result_of(patient)
    assert (Lookup("kv0", 1).result(), resolver.threads) == ([("kv0", 1)], 1)
    resolver.now += KEPT_SECONDS + 1
    result_of(Lookup("kv0", 1))
    result_of(Lookup("kv0", 1))
    assert resolver.threads == 3, "a quick answer is not kept"
