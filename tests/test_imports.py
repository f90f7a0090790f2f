"""Who may import whom: the table of rooms, held against the imports in the sources."""

import ast
import subprocess
import sys
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parent.parent

NOT_PURE = (
    *("asyncio", "multiprocessing", "os", "pathlib", "queue", "random", "secrets", "select", "selectors", "signal"),
    *("socket", "subprocess", "threading", "time", "uuid"),
)


class Room(NamedTuple):
    """What the modules of a room may import beside one another.

    `rooms` are other rooms; `packages` are those from outside the standard library; `never` are parts of the standard
    library. A dot-ended name in the table stands for a package with all that is in it.
    """

    rooms: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    never: tuple[str, ...] = ()


BASE = tuple(
    f"madkv.{name}"
    for name in (
        *(
            "access",
            "addresses",
            "alternative_names",
            "arguments",
            "counts",
            "errors",
            "holders",
            "levels",
            "limits",
            "partitions",
        ),
        *("ranges", "settings", "tls"),
    )
)
"""What all layers stand on."""
PURE_REPLICA = tuple(
    f"madkv.replica.{name}"
    for name in (
        "changes",
        "coordination",
        "leases",
        "operations",
        "pending",
        "session_rows",
        "sessions",
        "state_machine",
    )
)
# What every face of the client is made of: no Twisted and no asyncio, and of the wire what knows neither.
PURE_WIRE = tuple(
    f"madkv.wire.{name}"
    for name in (
        "across",
        "boxes",
        "calling",
        "changes",
        "checking",
        "codec",
        "keys",
        "outcomes",
        "pages",
        "transactions",
        "turns",
        "writes",
    )
)
PURE_CLIENT = (
    *(
        f"madkv.client.{name}"
        for name in ("base", "driver", "groups", "inflight", "pairs", "router", "scan", "session", "writer")
    ),
    *(
        f"madkv.coordination.{name}"
        for name in (
            *("across", "copies", "locks", "semaphores", "steps"),
            *("transactions", "turns", "waiters", "watches"),
        )
    ),
)
ASYNCIO_CLIENT = (
    *(f"madkv.client.{name}" for name in ("aio", "aio_connection", "certificates", "system")),
    "madkv.client.coordination.aio",
)
DAEMON_PACKAGES = ("attr", "attrs", "twisted", "zope")

# From the bottom to the top: a layer may import those that it names, and they stand above it in this list.
RAFT = Room(BASE, ("attr", "attrs"), NOT_PURE)
STORAGE = Room((*BASE, "madkv.raft."), ("attr", "attrs", "lmdb", "sortedcontainers"))
WIRE = Room((*BASE, "madkv.raft."), DAEMON_PACKAGES)
REPLICA = Room((*WIRE.rooms, "madkv.storage.", "madkv.wire."), DAEMON_PACKAGES)
CLIENT = Room((*BASE, "madkv.client.", "madkv.coordination.", "madkv.wire."), DAEMON_PACKAGES)
MONITOR = Room((*REPLICA.rooms, "madkv.replica.", "madkv.client."), (*DAEMON_PACKAGES, "prometheus_client"))
SERVER = Room((*REPLICA.rooms, "madkv.replica.", "madkv.monitor.daemon", "madkv.monitor.option"), DAEMON_PACKAGES)
# The managers' group runs the same replica, and its process ends like a server's; what serves clients is not theirs.
OF_BOTH_DAEMONS = tuple(
    f"madkv.server.{name}" for name in ("logs", "node", "options", "peer_port", "peers", "process", "reactor")
)
MANAGER = Room((*SERVER.rooms, *OF_BOTH_DAEMONS, "madkv.node_id"), DAEMON_PACKAGES)
OPERATE = Room(
    (
        *(*BASE, *PURE_REPLICA, "madkv.client.", "madkv.manager.placement", "madkv.monitor."),
        *("madkv.storage.", "madkv.wire."),
    ),
    ("attr", "attrs"),
)
PURE_MANAGER = "madkv.manager.placement", "madkv.manager.slot"
PURE_LAYER = Room(
    (*BASE, *PURE_WIRE, *PURE_REPLICA, *PURE_MANAGER, "madkv.raft."), ("attr", "attrs", "sortedcontainers"), NOT_PURE
)

# The longest name that fits a module is its room.
ROOMS = {
    **dict.fromkeys(BASE, Room(BASE, ("attr", "attrs"), NOT_PURE)),
    **dict.fromkeys(("madkv.os_errors", "madkv.os_errors"), Room()),
    "madkv.raft.": RAFT,
    "madkv.storage.": STORAGE,
    "madkv.wire.": WIRE,
    **dict.fromkeys(PURE_WIRE, Room((*BASE, *PURE_WIRE), (), NOT_PURE)),
    **dict.fromkeys(
        ("madkv.rpc.tls_context", "madkv.rpc.tls"),
        Room(
            (*BASE, "madkv.rpc.tls_context", "madkv.rpc.log_throttle", "madkv.rpc.protocol"),
            ("OpenSSL", "attr", "attrs", "cryptography", "service_identity", "twisted", "zope"),
        ),
    ),
    "madkv.replica.": REPLICA,
    **dict.fromkeys(PURE_REPLICA, PURE_LAYER),
    **dict.fromkeys(("madkv.client.", "madkv.coordination."), CLIENT),
    **dict.fromkeys(PURE_CLIENT, Room((*BASE, *PURE_WIRE, *PURE_CLIENT), (), NOT_PURE)),
    # It names Deferred, for type checkers alone.
    "madkv.client.base": Room((*BASE, *PURE_WIRE, *PURE_CLIENT), ("twisted",), NOT_PURE),
    **dict.fromkeys(ASYNCIO_CLIENT, Room((*BASE, *PURE_WIRE, *PURE_CLIENT, *ASYNCIO_CLIENT, "madkv.client.io.tls"))),
    "madkv.monitor.": MONITOR,
    "madkv.server.": SERVER,
    # Its calls to the managers have the retries of clients.
    "madkv.server.registration": Room((*SERVER.rooms, "madkv.client.core.router"), DAEMON_PACKAGES),
    # It reaches other partitions as any client does.
    **dict.fromkeys(
        ("madkv.server.clustered", "madkv.server.txn.recovery"),
        Room((*SERVER.rooms, "madkv.client.", "madkv.server."), DAEMON_PACKAGES),
    ),
    "madkv.manager.": MANAGER,
    **dict.fromkeys(PURE_MANAGER, PURE_LAYER),
    "madkv.operate.": OPERATE,
    # A cluster on this machine, and certificates.
    "madkv.local.": Room(
        (*BASE, "madkv.client.", "madkv.monitor.", "madkv.operate.", "madkv.storage.directory", "madkv.wire."),
        ("attr", "attrs", "cryptography"),
    ),
    "madkv.machine.enrol_service": Room(
        (*BASE, "madkv.local.", "madkv.node.process", "madkv.wire."), ("cryptography", "twisted")
    ),
    # It changes the directories of nodes that do not run.
    "madkv.machine.force_new_cluster": Room(
        (
            *(*BASE, *PURE_REPLICA, *PURE_WIRE, "madkv.manager.placement", "madkv.status.query", "madkv.raft."),
            *("madkv.node.address_cache", "madkv.storage."),
        ),
        ("attr", "attrs"),
    ),
    "madkv.machine.start": Room(
        (
            "madkv.client.certificates",
            *(*BASE, "madkv.local.", "madkv.manager.", "madkv.monitor.", "madkv.operate.", "madkv.server."),
            "madkv.storage.directory",
        ),
        DAEMON_PACKAGES,
    ),
    "madkv.pytest_plugin": Room((*BASE, "madkv.client.", "madkv.local."), ("pytest",)),
    "madkv.client.__main__": Room((*BASE, "madkv.client.", "madkv.client.line")),
    "madkv.shell.": Room((*BASE, "madkv.client.", "madkv.coordination.")),
    "madkv.cli": Room((*BASE, "madkv.client.", "madkv.local.", "madkv.operate.", "madkv.shell.", "madkv.wire.")),
    "tools.bench.": Room(("madkv.",), ("attr", "attrs", "hdrh", "matplotlib", "psutil", "sortedcontainers", "twisted")),
    "tools.bench.peers.": Room(
        ("madkv.",),
        (
            *("attr", "attrs", "google", "grpc", "hpack", "lmdb", "oxidedb", "pysyncobj", "redis"),
            *("sortedcontainers", "twisted"),
        ),
    ),
    "tools.exercises.": Room(("madkv.",), ("attrs", "tests")),  # scenes, and how to put something into a copy
    "tools.faults.": Room(("madkv.",), ("attr", "attrs", "psutil")),
    "tools.testing.": Room(
        ("madkv.",), ("attr", "attrs", "cryptography", "psutil", "sortedcontainers", "twisted", "zope")
    ),
    "madkv.": Room(),
    "tools.": Room(),
}
OURS = ("madkv", "tools")
OUTSIDE_PRODUCTION = ("tools.bench.", "tools.bench.peers.", "tools.exercises.", "tools.faults.", "tools.testing.")

# Modules that the line client must not load: a driver starts a hundred clients, each at the cost of its imports.
HEAVY = ("asyncio", "attr", "attrs", "inspect", "logging", "madkv.tls", "ssl", "twisted", "zope")


def room_of(module: str) -> str:
    return max((name for name in ROOMS if within(module, name)), key=len)


def within(module: str, name: str) -> bool:
    return f"{module}.".startswith(name) if name.endswith(".") else module == name


def imports(module: str, source: str, is_package: bool = False) -> Iterator[str]:
    """Every module that a source names in an import, wherever it stands; `from x import y` counts as x.y, too."""
    package = module if is_package else module.rpartition(".")[0]
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                above = ".".join(package.split(".")[: len(package.split(".")) - node.level + 1])
                base = f"{above}.{base}" if base else above
            yield from (f"{base}.{alias.name}" for alias in node.names)


def violations(module: str, source: str, is_package: bool = False) -> list[str]:
    """The imports of one source that its room does not allow."""
    name = room_of(module)
    room = ROOMS[name]
    found = []
    for imported in imports(module, source, is_package):
        top = imported.split(".")[0]
        if top in OURS:
            # `from madkv.limits import X` names madkv.limits.X: what counts is the longest prefix in the table.
            parts = imported.split(".")
            prefixes = [".".join(parts[:length]) for length in range(len(parts), 0, -1)]
            near = {name, *room.rooms} - {"madkv."}
            allowed = any(within(prefix, other) for prefix in prefixes for other in near)
            allowed = allowed or "madkv." in room.rooms or imported == "madkv.__version__"
        elif top in sys.stdlib_module_names:
            allowed = top not in room.never
        else:
            allowed = top in room.packages
        if not allowed:
            found.append(f"{module} imports {imported}")
    return found


def modules() -> list[tuple[str, Path]]:
    found = []
    for path in sorted(path for name in OURS for path in (ROOT / name).rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        found.append((".".join(parts[:-1] if parts[-1] == "__init__" else parts), path))
    return found


def test_imports_stay_in_their_rooms() -> None:
    found = {module: violations(module, path.read_text(), path.name == "__init__.py") for module, path in modules()}
    assert len(found) > 100
    assert {module: wrong for module, wrong in found.items() if wrong} == {}


def test_every_module_has_a_room() -> None:
    """A new module at the top of madkv/ is named in the table before it can be imported by anything."""
    allowed = {"madkv", "madkv.__main__", "madkv.bench", "madkv.testing"}  # the last two forward to tools
    assert [module for module, _ in modules() if room_of(module) == "madkv." and module not in allowed] == []


def test_no_module_of_the_clients_imports_one_that_imports_it() -> None:
    """Also not within a function, or for type checkers alone."""
    clients = {
        module: path
        for module, path in modules()
        if within(module, "madkv.client.") or within(module, "madkv.coordination.")
    }
    graph = {
        module: {name.rpartition(".")[0] for name in imports(module, path.read_text())} & clients.keys() - {module}
        for module, path in clients.items()
    }
    assert "madkv.client.core.session" in graph["madkv.client.core.writer"]
    TopologicalSorter(graph).prepare()  # raises CycleError


def test_no_package_hides_twisted() -> None:
    assert list((ROOT / "twisted").rglob("__init__.py")) == []


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("madkv.state.state_machine", "import time"),
        ("madkv.state.state_machine", "def f():\n    from os import urandom"),
        ("madkv.state.sessions", "from twisted.internet import defer"),
        ("madkv.state.operations", "from madkv.wire import protocol"),
        ("madkv.state.operations", "from . import replica"),
        ("madkv.client.core.session", "from madkv.replica.replica import Replica"),
        ("madkv.client.line", "from ..storage import memory"),
        ("madkv.wire.boxes", "import madkv.server.service"),
        ("madkv.server.service", "from tools.harness.fleet import Fleet"),
        ("madkv.server.service", "from madkv.client import router"),
        ("madkv.server.service", "import lmdb"),
        ("madkv.server.clustered", "from madkv.manager.placement import ClusterMachine"),
        ("madkv.manager.tap", "from madkv.server.service import ServerFactory"),
        ("madkv.manager.service", "from madkv.client.core.router import Router"),
        ("madkv.manager.placement", "from madkv.manager.service import ManagerFactory"),
        ("madkv.manager.placement", "from time import monotonic"),
        ("madkv.client.core.inflight", "import asyncio"),
        ("madkv.client.core.inflight", "from twisted.internet.defer import Deferred"),
        ("madkv.client.core.groups", "from madkv.rpc.client import CallerProtocol"),
        ("madkv.client.aio", "from twisted.internet import reactor"),
        ("madkv.client.io.aio_connection", "from madkv.rpc.protocol import BoxProtocol"),
        ("madkv.wire.pending_calls", "from time import monotonic"),
        ("madkv.storage.memory", "import numpy"),
        ("madkv.limits", "from tools import bench"),
    ],
)
def test_a_violation_is_caught(module: str, source: str) -> None:
    assert len(violations(module, source)) == 1


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("madkv.state.state_machine", "from madkv.state.operations import Put\nimport struct, attrs"),
        ("madkv.state.state_machine", "from . import operations, sessions"),
        ("madkv.storage.memory", "from sortedcontainers import SortedDict\nfrom . import lmdb_store"),
        ("madkv.server.service", "from madkv import limits, wire\nfrom ..storage.memory import MemoryStore"),
        ("madkv.manager.tap", "from madkv.node.node import ReplicaHost\nfrom madkv.manager import placement"),
        ("madkv.client.io.connection", "import os, socket, time\nfrom madkv.wire import boxes"),
        ("madkv.client.aio", "import asyncio\nfrom madkv.client.core.inflight import CallsInFlight"),
    ],
)
def test_what_is_allowed_passes(module: str, source: str) -> None:
    assert violations(module, source) == []


def test_production_never_imports_what_is_around_it() -> None:
    for name, room in ROOMS.items():
        if name not in OUTSIDE_PRODUCTION:
            assert not set(room.rooms) & {"madkv.", *OUTSIDE_PRODUCTION}, name


def loaded_by(module: str) -> set[str]:
    """What an interpreter has loaded that imported this module and nothing else."""
    script = f"import sys; import {module}; print(*sys.modules)"
    # -S and no environment: what `site` loads for other packages is not ours to answer for.
    return set(
        subprocess.run(
            [sys.executable, "-E", "-S", "-c", script], cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout.split()
    )


def test_the_line_client_imports_nothing_heavy() -> None:
    assert sorted(loaded_by("madkv.client.__main__") & set(HEAVY)) == []


def test_the_asyncio_client_needs_no_other_package() -> None:
    """Without `site` no other could be found."""
    loaded = loaded_by("madkv.client.aio")
    assert {"asyncio", "madkv.client.core.inflight"} <= loaded
    assert sorted(loaded & {"attr", "attrs", "twisted", "zope"}) == []
