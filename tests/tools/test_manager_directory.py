"""A store of `p2::manager` and `p2::server` comes back under `p2::service`, and the other way round."""

import sys
from contextlib import ExitStack, contextmanager

import pytest

from madkv import BlockingClient
from tests.processes import COMMAND_SECONDS_MAX, Process, free_address
from tools.recipes.manager_directory import manager_directory

pytestmark = pytest.mark.slow
NODE = [sys.executable, "-m", "tools.recipes.node"]


@pytest.mark.parametrize(("first", "second"), [("manager", "service"), ("service", "manager")])
def test_the_other_recipe_serves_the_store(tmp_path, first, second):
    manager = free_address()
    server = free_address()
    port = manager.partition(":")[2]
    prefix = f"{tmp_path}/backer"
    directories = {"manager": f"{prefix}.m.{port}", "service": f"{prefix}.m"}
    run = ["run", "m", "madkv-manager", "--man-port", port, "--servers", server, "--backer"]
    words = {"manager": [*run, directories["manager"]], "service": ["p2", "m", manager, server, prefix]}

    @contextmanager
    def serving(recipe):
        with ExitStack() as stack:
            stack.enter_context(Process([*NODE, *words[recipe]]))
            stack.enter_context(Process([*NODE, "p2", "s0", manager, server, prefix]))
            yield stack.enter_context(BlockingClient(manager, timeout=COMMAND_SECONDS_MAX))

    with Process([*NODE, *run, f"{tmp_path}/unused"]) as without_servers:
        without_servers.wait_for("serves on port")
    with serving(first) as store:
        store.put("colour", "green")
    with serving(second) as store:
        assert store.get("colour") == b"green"

    assert manager_directory(directories[second], port, "127.0.0.1:1") == directories[second], "another cluster"
    (tmp_path / "unused").rename(directories[second])  # what a failed attempt with an earlier release leaves
    assert manager_directory(directories[second], port, server) == directories[first]
