"""The blocking client's lifetime: threads under gevent and across forks, `with` blocks, subclassing and pickling."""

import signal
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient
from madkv.client.io.interrupts import is_in_signal_handler
from madkv.errors import Abandoned
from tests.client.programs import run_bare, run_program
from tests.needs import need
from tests.processes import ServerProcess

PATCH = "import gevent.monkey, os; gevent.monkey.patch_all()\n"
BURST = "calls = [gevent.spawn(store.get, b'shared.none') for _ in range(5)]\n"
LOCK = "lock = store.lock(b'shared.gevent', 600).acquire()\n"
QUIET = "import sys; sys.unraisablehook = id  # any thread that predates the patching exits with a KeyError\n"
UNDER_GEVENT = {
    "wait after a burst": f"{PATCH}{BURST}assert gevent.wait(timeout=30)",
    "first lock in a pool thread": f"""{PATCH}
lock = gevent.get_hub().threadpool.apply(store.lock(b'shared.gevent', 600).acquire)
lock.set_value(b'main'); store.close(); assert store.lock_holder(lock.name) is None""",
    "burst in pool threads": f"""{PATCH}
threads = gevent.get_hub().threadpool
threads.apply(store.transact, [lambda _: store.transact(lambda _: store.get(b'shared.none'))])
{LOCK}""",
    "connections that move between native threads": f"""{PATCH}
def work():
    for _ in range(10):
        store.put(b'shared.moves', b''), gevent.sleep(0.001)  # lets another thread take the connection
store.get(b'shared.moves')
threads = gevent.get_hub().threadpool
[job.get() for job in [threads.spawn(work) for _ in range(3)]]
lock = threads.apply(store.lock(b'shared.gevent', 600).acquire)
threads.kill(); work(); store.close()""",
    "a block beside a greenlet of the same thread": """import gevent.monkey; gevent.monkey.patch_all(thread=False)
lock, acquired = store.lock(b'shared.gevent', 600), gevent.event.Event()
store.get(b'shared.none')  # otherwise the block would own the client
with store:
    gevent.spawn(lambda: (lock.acquire(), acquired.set(), gevent.sleep(600)))
    acquired.wait()
assert lock.is_held""",
    "a connection that predates the patching yields": f"""store.get(b'shared.none'), store.get(b'shared.none')
{PATCH}other = gevent.spawn(int)
assert any(store.get(b'shared.none') or other.dead for _ in range(200))""",
    "close waits for the thread that a pool thread started": f"""{PATCH}
destroyed, destroy, pause = [], gevent.hub.Hub.destroy, gevent.monkey.get_original('time', 'sleep')
gevent.hub.Hub.destroy = lambda hub, **options: (pause(0.2), destroy(hub, **options), destroyed.append(hub))
gevent.get_hub().threadpool.apply(store.lock(b'shared.gevent', 600).acquire)
store.close(); assert destroyed, 'the interpreter can crash if it exits now'""",
    "greenlets that on_lost starts": f"""{QUIET}import logging
logging.disable(); ended = []
on_lost = lambda: gevent.spawn_later(0.01, ended.append, True)
lock = store.lock(b'shared.gevent', 3, on_lost=on_lost).acquire()
{PATCH}gevent.sleep(0); store.delete(lock.name)
while not ended:
    gevent.sleep(0.01)""",
    "a call creates no hub in a native thread": f"""store.get(b'shared.none'); hubs = []
{PATCH}work = lambda: hubs.append(store.get(b'shared.none') or gevent.hub._get_hub())
gevent.monkey.get_original('_thread', 'start_new_thread')(work, ())
while not hubs:
    gevent.sleep(0.01)
assert hubs == [None]""",
    "the first call creates the main thread's hub": f"""{PATCH}
store.get(b'shared.none'); assert gevent.hub._get_hub(), 'later it may race with that of another thread'""",
    "watches in greenlets": f"""{PATCH}watches = [store.watch(key=f'shared.green{{os.getpid()}}') for _ in range(3)]
assert all(next(watch).is_start and watch.poll(0) is None for watch in watches)
readers = [gevent.spawn(next, watch) for watch in watches]
gevent.sleep(0); store.put(f'shared.green{{os.getpid()}}', b'1')
assert [reader.get().value for reader in readers] == [b'1'] * 3""",
    "fork": f"""{PATCH}{BURST}{LOCK}
if not os.fork():
    while not lock._background._is_stopped:
        gevent.sleep(0.01)
    gevent.sleep(0.01); os._exit(0)
os.wait()""",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", UNDER_GEVENT)
def test_a_program_under_gevent_exits_quietly(server: ServerProcess, program: str) -> None:
    need("gevent")
    assert run_program(server, UNDER_GEVENT[program] + "\nprint('done')") == "done\n"


@pytest.mark.slow
def test_gevent_may_patch_the_process_after_a_lock_was_taken(server: ServerProcess) -> None:
    need("gevent")
    run_program(server, f"{QUIET}{LOCK}{PATCH}store.close(); assert store.lock_holder(lock.name) is None")


@pytest.mark.slow
def test_a_background_thread_that_predates_gevent_creates_no_hub(server: ServerProcess) -> None:
    """It could deadlock with the main thread, if both created their first hub at the same time."""
    need("gevent")
    program = f"""{QUIET}{LOCK}{PATCH}
from threading import get_native_id
threads, init = set(), gevent.hub.Hub.__init__
gevent.hub.Hub.__init__ = lambda *args, **kwargs: threads.add(get_native_id()) or init(*args, **kwargs)
gevent.sleep(0)
background = lock._background
background.run(background._loop.connect(("localhost", int(address.split(":")[1])), 30))  # as after a failover
lock.set_value(b"patched"); store.close()
assert threads == {{get_native_id()}}, threads"""
    run_program(server, program)


@pytest.mark.slow
def test_the_client_may_connect_while_another_thread_imports_gevent(server: ServerProcess) -> None:
    half_imported = "import sys, types; sys.modules['gevent.monkey'] = types.ModuleType('gevent.monkey')\n"
    run_program(server, f"{half_imported}{LOCK}store.close()")


@pytest.mark.gate
@pytest.mark.parametrize(
    ("fork", "then"),
    [("os", "store.get(b'k')"), ("os", "del store, lock"), ("ctypes.PyDLL(None)", "store.get(b'k')")],
)
def test_a_daemon_keeps_the_files_that_reuse_inherited_descriptors(server: ServerProcess, fork: str, then: str) -> None:
    program = f"""
import ctypes, gc, madkv
store = madkv.BlockingClient(address)
store.get(b"k")
lock = store.lock(b"shared.descriptors").acquire() if {fork} is os else None  # a bare fork is unsafe with threads
if not {fork}.fork():
    os.closerange(3, 64)
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(3, 64)]
    {then}
    gc.collect()
    os._exit(not all(os.path.samestat(os.fstat(fd), os.stat(os.devnull)) for fd in files))
assert os.wait()[1] == 0
"""
    run_bare(server, program)


@pytest.mark.slow
def test_a_multiprocessing_child_exits_if_its_thread_joins_all_others(server: ServerProcess) -> None:
    program = """
import madkv, multiprocessing
def supervise():
    threading.main_thread().join()
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and not thread.daemon:
            thread.join()
    lock.check()
def work():
    global lock
    signal.alarm(30)
    lock = madkv.BlockingClient(address).lock(b"shared.joins", 600).acquire()
    threading.Thread(target=supervise).start()
child = multiprocessing.get_context("fork").Process(target=work)
child.start(), child.join()
assert (child.exitcode, madkv.BlockingClient(address, timeout=30).lock_holder(b"shared.joins")) == (0, None)
"""
    run_bare(server, program)


@pytest.mark.slow
def test_a_multiprocessing_child_reports_its_exception_before_joining_threads(server: ServerProcess) -> None:
    program = """
import madkv, multiprocessing
def work():
    signal.alarm(30)
    reported = threading.Event()
    sys.stderr = type("Stream", (), {"write": lambda *_: reported.set(), "flush": lambda _: None})()
    threading.Thread(target=reported.wait).start()
    madkv.BlockingClient(address).lock(b"shared.reports").acquire()
    raise ValueError
child = multiprocessing.get_context("fork").Process(target=work)
child.start(), child.join()
assert child.exitcode == 1
"""
    run_bare(server, program)


@pytest.mark.gate
def test_a_multiprocessing_child_releases_its_locks_before_joining_its_children(server: ServerProcess) -> None:
    program = """
import madkv, multiprocessing
def successor():
    global lock
    signal.alarm(30)
    lock = madkv.BlockingClient(address).lock(b"shared.successor", 600).acquire()
def work():
    global lock
    lock = madkv.BlockingClient(address).lock(b"shared.successor", 600).acquire()
    multiprocessing.get_context("fork").Process(target=lambda: (successor(), done.set())).start()
done = multiprocessing.Event()
child = multiprocessing.get_context("fork").Process(target=work)
child.start(), child.join()
assert done.is_set()
"""
    run_bare(server, program)


def test_looking_for_a_signal_handler_keeps_the_variables_of_a_traced_frame() -> None:
    def trace(frame: Any, event: str, _: object) -> Any:
        if frame.f_code is traced.__code__:
            is_in_signal_handler()
            return trace
        return None

    def traced() -> int:
        variable = 1
        return variable + 0

    with ThreadPoolExecutor(1) as thread:  # replacing the main thread's trace function would disturb coverage
        thread.submit(sys.settrace, trace).result()
        result = thread.submit(traced)
        thread.submit(sys.settrace, None)  # On Python 3.15.1, pytest crashes after a thread has exited with one.
    assert result.result() == 1


@pytest.mark.parametrize("imports", ["normal", "all"])
def test_a_finaliser_closes_a_watching_client_at_exit(server: ServerProcess, imports: str, monkeypatch) -> None:
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", imports)  # Python 3.14 ignores it.
    program = """
import madkv
class App:
    def __del__(self):
        self.store.close()
app = App()
app.store = madkv.BlockingClient(sys.argv[1])
app.watch = app.store.watch(prefix=b"at exit")
next(app.watch)
"""
    run_bare(server, program)


def test_looking_for_a_signal_handler_keeps_no_variable_alive() -> None:
    dropped = threading.Event()
    alive = weakref.ref(dropped)
    assert not is_in_signal_handler()
    del dropped
    assert alive() is None


def test_a_block_that_outlasts_another_threads_block_releases_no_earlier_lock(
    store: BlockingClient, pool: ThreadPoolExecutor
) -> None:
    pool.submit(store.__enter__).result(30)
    with store.lock(b"shared.outlasts", 600) as lock:
        with store:
            pool.submit(store.__exit__, None, None, None).result(30)
        assert lock.is_held


def test_leaving_a_block_releases_the_locks_of_exited_threads_but_not_of_running_ones(
    store: BlockingClient, pool: ThreadPoolExecutor
) -> None:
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


@pytest.mark.slow
def test_a_child_keeps_its_lock_while_its_threads_hand_over_to_each_other(server: ServerProcess) -> None:
    need("gevent")
    program = f"""
{PATCH}
import madkv, multiprocessing
store, held = madkv.BlockingClient(address), []
def work(successors):
    if successors:
        threading.Thread(target=work, args=[successors - 1]).start()
    else:
        store.get(b"shared.relay")  # gives an early release the time to happen
        store.put(b"shared.relay.held", b"%d" % held[0].is_held)
def child():
    held.append(store.lock(b"shared.relay", 600).acquire())
    work(20)
process = multiprocessing.get_context("fork").Process(target=child)
process.start(), process.join()
assert (store.get(b"shared.relay.held"), store.lock_holder(b"shared.relay")) == (b"1", None)
"""
    run_bare(server, program)
