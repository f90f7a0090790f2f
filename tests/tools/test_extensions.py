"""The two patches of docs/learn/extend.md apply, and behave as that page says."""

import os
import re
import subprocess
import sys

import pytest

from tests.processes import ROOT
from tools.mutations.mutation import copy_project
from tools.scenes import deposed
from tools.scenes.simulated import name_of

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/learn/extend.md").read_text()
TIME = r"(?m)^ +\d+\.\d{4} "
GROUP_SEEDS = """
from tools.sim.group_simulation import GroupSimulation

print(sum(GroupSimulation(seed).run(seed).counts["APPEND"] for seed in range(20)))
"""
CLIENTS = """
import subprocess
import sys

import pytest_twisted
from twisted.internet.threads import deferToThread

from madkv import BlockingClient
from tests.client.cluster_in_process import FACES, ONE, ClientOf, Cluster


@FACES
@pytest_twisted.ensureDeferred
async def test_append_counts_once(face):
    async with Cluster(*ONE, replicas=3) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await store.put("k", "a")
        cluster.groups[0].interrupts = 1
        assert await store.append("k", "b") == 2
        command = [sys.executable, "-m", "madkv.client", "--managers", cluster.managers_text]
        lines = b"APPEND k hello world\\nAPPEND k c\\nGET k\\n"
        assert await deferToThread(subprocess.check_output, command, input=lines) == b"APPEND k 3\\nGET k abc\\n"


def test_a_server_in_memory_has_the_level(server):
    with BlockingClient(server.address) as store:
        assert store.append("k", "ab") == 2
"""


def patched(copy, name):
    copy_project(copy)
    subprocess.run(["git", "apply", f"docs/learn/{name}.patch"], cwd=copy, check=True)
    return copy


def python(copy, *arguments, status=0):
    environment = {**os.environ, "PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run([sys.executable, *arguments], cwd=copy, env=environment, capture_output=True, text=True)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def with_lease(tmp_path_factory):
    return patched(tmp_path_factory.mktemp("lease"), "careless-lease")


def test_append_works_in_all_clients_and_passes_the_tests_of_kinds(tmp_path):
    copy = patched(tmp_path, "append")
    python(copy, "-m", "tools.docs.clients")
    (copy / "tests/test_append.py").write_text(CLIENTS)
    python(copy, "-m", "tests.released.directories")
    files = "test_append", "wire/test_write_kinds", "client/test_refused_writes", "server/test_access_matrix"
    python(copy, "-m", "pytest", "-q", "tests/wire/test_boxes.py", *[f"tests/{name}.py" for name in files])


def test_the_simulator_accepts_append_unless_it_prepends(tmp_path):
    copy = patched(tmp_path, "append")
    assert int(python(copy, "-c", GROUP_SEEDS)) > 0
    executor = copy / "madkv/state/executor.py"
    old = '(self.pairs.get(key) or b"")'
    executor.write_text(executor.read_text().replace(f"{old} + suffix", f"suffix + {old}"))
    assert "the history is" in python(copy, "-c", GROUP_SEEDS, status=1)


@pytest.mark.parametrize("scene", list(map(name_of, deposed.SCRIPTS)))
def test_the_lease_fails_each_scene_that_the_page_lists(with_lease, scene):
    assert f"| `{scene}` |" in PAGE
    assert "GET k → old" in python(with_lease, "-m", "tools.mutations.replay", f"scene={scene}", status=1)


def test_the_page_quotes_the_real_trace(with_lease):
    trace = python(with_lease, "-m", "tools.mutations.replay", "scene=read-after-resets", status=1)
    quoted = re.findall(f"{TIME}(.*)", PAGE)
    assert quoted and [event for event in quoted if event not in trace] == []


def test_random_seeds_catch_the_lease(with_lease):
    assert "serves a read without entry" in python(with_lease, "-c", GROUP_SEEDS, status=1)


def test_the_files_that_the_page_names_exist(tmp_path):
    copy = patched(tmp_path, "append")
    names = re.findall(r"`([\w/]+\.py)`", PAGE)
    missing = [name for name in names if not (copy / name).exists() and not (copy / "madkv" / name).exists()]
    assert names and missing == []
