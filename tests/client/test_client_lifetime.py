"""The blocking client's lifetime: threads under gevent and across forks, `with` blocks, subclassing and pickling."""

import pickle
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient, plain
from madkv.client.io.tls import secure
from madkv.errors import Abandoned
from tests.client.test_shared_client import other, pool, run_program, store
from tests.needs import need
from tests.processes import ROOT, ServerProcess

__all__ = ["other", "pool", "store"]

PATCH = "import gevent.monkey, os; gevent.monkey.patch_all()\n"
BURST = "calls = [gevent.spawn(store.get, b'shared.none') for _ in range(5)]\n"
LOCK = "lock = store.lock(b'shared.gevent', 600).acquire()\n"
UNDER_GEVENT = {
    "wait after a burst": f"{PATCH}{BURST}assert gevent.wait(timeout=30)",
    "first lock in a pool thread": f"""{PATCH}
lock = gevent.get_hub().threadpool.apply(store.lock(b'shared.gevent', 600).acquire)
lock.set_value(b'main'); store.close(); assert store.lock_holder(lock.name) is None""",
    "burst in pool threads": f"""{PATCH}
threads = gevent.get_hub().threadpool
threads.apply(store.transact, [lambda _: store.transact(lambda _: store.get(b'shared.none'))])
{LOCK}""",
    "fork": f"""{PATCH}{BURST}{LOCK}
if not os.fork():
    while not lock._background._is_stopped:
        gevent.sleep(0.01)
    gevent.sleep(0.01); os._exit(0)
os.wait()""",
    "patching after a lock": f"{LOCK}{PATCH}store.close()",
}


@pytest.mark.ci
@pytest.mark.parametrize("program", UNDER_GEVENT)
def test_a_program_under_gevent_exits_quietly(server: ServerProcess, program: str) -> None:
    need("gevent")
    assert run_program(server, UNDER_GEVENT[program] + "\nprint('done')") == "done\n"


@pytest.mark.ci
def test_a_child_has_nothing_left_to_import(server: ServerProcess) -> None:
    """Otherwise the child would deadlock on a module that another thread was importing at the time of the fork."""
    program = """
import os, sys, threading, warnings
from madkv.client.blocking import BlockingClient
store = BlockingClient(sys.argv[1])
warnings.simplefilter("ignore", DeprecationWarning)
threading.Thread(target=threading.Event().wait, daemon=True).start()
if not os.fork():
    before = set(sys.modules)
    with store, store.lock(b"shared.import"), store.live_copy(prefix=b"shared.import"):
        store.add(b"shared.import.n"), list(store.pairs(limit=1)), next(store.watch(prefix=b"shared.import"))
        store.transact(lambda _: store.transact(lambda _: store.delete_range(prefix=b"shared.import.")))
    print(sorted(set(sys.modules) - before), flush=True)
    os._exit(0)
os.wait()
"""
    command = [sys.executable, "-c", program, server.address]  # `run_program` imports everything
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("[]\n", "")


def test_a_block_that_outlasts_the_first_one_spares_a_lock(store: BlockingClient, pool: ThreadPoolExecutor) -> None:
    pool.submit(store.__enter__).result(30)
    with store.lock(b"shared.outlasts", 600) as lock:
        with store:
            pool.submit(store.__exit__, None, None, None).result(30)
        assert lock.is_held


def test_a_block_spares_what_a_running_thread_has_acquired(store: BlockingClient, pool: ThreadPoolExecutor) -> None:
    running, exited = store.lock(b"shared.running", 600), store.lock(b"shared.exited", 600)
    store.get(b"shared.used")
    with store:
        pool.submit(running.acquire).result(30)
        (thread := threading.Thread(target=exited.acquire)).start()
        thread.join()
    assert (running.is_held, exited.is_held) == (True, False)


def test_a_signal_handlers_close_stops_the_watch_of_its_thread(store: BlockingClient) -> None:
    store.put(b"shared.signal", b"1")
    watch = store.watch(prefix=b"shared.signal")
    assert next(watch).is_start
    before = signal.signal(signal.SIGUSR1, lambda *_: store.close())
    signal.raise_signal(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)
    with pytest.raises(Abandoned):
        next(watch)


def test_a_subclass_keeps_its_close_and_its_attributes(server: ServerProcess, other: BlockingClient) -> None:
    class Flushing(BlockingClient):
        def close(self) -> None:
            self.add(b"shared.flushes")
            super().close()

    client: Any = Flushing(server.address)
    client._state = client._shared = client._run = client._addresses = "the subclass's"
    with client, client.lock(b"shared.subclass", 600) as lock:
        with client:
            pass
        assert lock.is_held
    assert other.get(b"shared.flushes") == b"2"


def test_the_names_in_pickles_of_released_clients_resolve() -> None:
    assert pickle.loads(b"cmadkv.client.connection\nBlockingConnection\n.") is plain
    assert pickle.loads(b"cmadkv.client.secure\nSecureConnection\n.") is secure
    assert pickle.loads(b"cmadkv.client.secure\nsecure\n.") is secure
