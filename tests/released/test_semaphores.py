"""Clients of version 0.1.0 and of this version share a semaphore. The old client runs the actual released code."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from madkv import BlockingClient, LockTaken
from tests.processes import ServerProcess
from tests.released.machines import wait_until
from tools.harness import released

pytestmark = pytest.mark.gate

OLD_CLIENT = """
import madkv
from madkv.client.blocking import BlockingClient
from madkv.errors import LockTaken

with BlockingClient(sys.argv[1]) as store:
    print(madkv.__version__, flush=True)
    for line in sys.stdin:
        if line == "release\\n":
            permit.release()
            continue
        try:
            permit = store.semaphore(b"mixed", 2, 600, wait=0 if line == "try\\n" else None).acquire()
            print("held", flush=True)
        except LockTaken:
            print("taken", flush=True)
"""


@pytest.mark.usefixtures("git_history")
def test_old_and_new_clients_share_the_permits_and_the_queue(server: ServerProcess) -> None:
    command = [*released.python(released.shared(released.THIRD), OLD_CLIENT), server.address]
    with (
        ThreadPoolExecutor(1) as pool,
        BlockingClient(server.address) as store,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as old,
    ):

        def wait_for_entries(count: int) -> None:
            wait_until(lambda: len(store.scan(b"mixed/", b"mixed0")) == count, lambda: f"not {count} entries")

        try:
            assert old.stdout.readline() == "0.1.0\n"
            first, second, third = [store.semaphore(b"mixed", 2, 600) for _ in range(3)]
            first.acquire()
            second.acquire()
            old.stdin.write("try\n")
            assert old.stdout.readline() == "taken\n"
            wait_for_entries(2)

            old.stdin.write("wait\n")
            wait_for_entries(3)
            waiting = pool.submit(third.acquire)
            wait_for_entries(4)
            first.release()
            assert old.stdout.readline() == "held\n"
            with pytest.raises(LockTaken):
                store.semaphore(b"mixed", 2, wait=0).acquire()
            assert not waiting.done()

            old.stdin.write("release\n")
            assert waiting.result(120).is_held and second.is_held
        finally:
            old.kill()
