"""The results, errors and backends that a release has pickled, for example into a cache, work in this version."""

import json
import pickle
import subprocess
from pathlib import Path

import pytest

from tests.released.pickles import describe
from tools.harness import released

DUMP_BACKENDS = (
    "import pickle; from madkv.contrib.django import MadKVCache; from madkv.contrib.limits import MadKVStorage; "
    "sys.stdout.buffer.write(pickle.dumps([MadKVCache(sys.argv[1], {}), MadKVStorage('madkv://' + sys.argv[1])]))"
)


@pytest.mark.parametrize("commit", released.COMMITS)
def test_pickled_results_and_errors_have_the_same_contents(commit: str) -> None:
    record = json.loads(Path(__file__).with_name(f"pickles-{commit}.json").read_text())
    assert {"scan", "InvalidArgument"} <= record.keys()
    for name, (pickled, description) in record.items():
        assert describe(pickle.loads(bytes.fromhex(pickled))) == description, name


@pytest.mark.gate
@pytest.mark.usefixtures("git_history")
def test_pickled_backends_of_the_newest_release_can_be_used(server) -> None:
    commit = released.NEWEST
    command = released.python(released.shared(commit), DUMP_BACKENDS)
    cache, storage = pickle.loads(subprocess.check_output([*command, server.address]))
    with cache.store, storage.store:
        cache.set(commit, [1])
        assert (cache.get(commit), storage.incr(commit, 60)) == ([1], 1)
