"""A client that a release has pickled, for example into a task queue, works in this version."""

import pickle
import subprocess

import pytest

from madkv import BlockingClient
from tools.harness import released

pytestmark = pytest.mark.usefixtures("git_history")

DUMP = (
    "import pickle; from madkv.client.blocking import BlockingClient; "
    "sys.stdout.buffer.write(pickle.dumps(BlockingClient(sys.argv[1])))"
)


@pytest.mark.parametrize("commit", released.COMMITS[1:])
def test_a_pickled_blocking_client_can_be_used(commit: str, tmp_path, server) -> None:
    pickled = subprocess.check_output([*released.python(released.install(tmp_path, commit), DUMP), server.address])
    with pickle.loads(pickled) as store:
        assert isinstance(store, BlockingClient)
        store.put(b"key", commit.encode())
        assert store.get(b"key") == commit.encode()
