"""Archived stores with two partitions and access control, and a check that this version serves them.

    python -m tests.released.restricted                 creates a missing archive; never regenerate an existing one
    python -m tests.released.restricted DIRECTORY       starts an unpacked store with this version, and verifies it

As in stores.py, both run in a new network namespace, and the archives' private keys are throwaway test keys.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from madkv.client.blocking import BlockingClient
from madkv.errors import Denied
from madkv.levels import FLOOR
from madkv.pki.machine_certificates import MachineCertificates
from madkv.state.state_machine import StateMachine
from tests.processes import ROOT, madkv
from tests.released import content
from tests.released.directories import add_file, opened
from tests.released.machines import MixedMachines, program, run
from tests.released.stores import BACKUP, FLUSHED, LOGGED, MANIFEST, archive_of, install_timeless, verify_content
from tools.common import namespace
from tools.harness import forking, released

ARCHIVES = {writer: archive_of(writer, "restricted") for writer in ("level5", released.FOURTH, released.FIFTH)}
"""The first was written by the version that completed format level 5, and the others by 0.2.0 and 0.3.0."""
FIRST, PARTITION_0, SECOND = "127.0.0.1:3777", "127.0.0.1:3778", "127.0.0.1:3787"
NODES = ("m.0", "s0.0", "s1.0")
PROGRAMS = {"flushed": FLUSHED, "logged": LOGGED}
"""The restricted programs. Each may write its prefix, also after SPLIT, and read the other's."""
SPLIT = "z/"
FLUSH = "import pathlib, tests.released.directories as d; d.flushed(*d.opened(pathlib.Path(sys.argv[1])))"
"""Code that flushes the log of a stopped node to its tables."""


@contextmanager
def client_with(certificates: Path) -> Iterator[BlockingClient]:
    """Yield a client with these certificates, which `content` and commands use too."""
    with mock.patch.dict(os.environ, MADKV_CERTIFICATES=str(certificates)), BlockingClient(FIRST) as store:
        yield store


def enrol(installed: Path | None, directory: Path, secret: list[str]) -> None:
    run(installed, "certificates", "--join", FIRST, *secret, "--dir", directory)


def spanning(prefix: str) -> list[bytes]:
    """Return the keys of a program's cross-partition transaction, which have a TTL of a day."""
    return [f"{start}{prefix}spanning".encode() for start in ("", SPLIT)]


def populate(machines: MixedMachines, installed: Path, name: str) -> dict[str, Any]:
    """Add a program with its data, a revoked one and an invitation. Then add and remove a machine."""
    root, prefix = machines.root, PROGRAMS[name]
    (other,) = set(PROGRAMS.values()) - {prefix}
    rights = "--write", prefix, "--write", SPLIT + prefix, "--read", other
    enrol(installed, root / name, machines.invite(installed, name, *rights))
    enrol(installed, root / f"{name}_revoked", machines.invite(installed, f"{name}_revoked", "--write", prefix))
    run(installed, "revoke", f"{name}_revoked", "--managers", FIRST)
    secret = machines.invite(installed, f"{name}_invited", "--read", prefix)
    with client_with(root / name) as store:
        written = subprocess.check_output(program(installed, content.__file__, f"{FIRST},{PARTITION_0}", prefix))
        store.transact(lambda txn: [txn.put(key, b"1", seconds=content.DAY_SECONDS) for key in spanning(prefix)])
    machines.join(SECOND, installed, inviter=installed)
    shutil.copytree(machines.directory(1) / "tls", root / f"{name}_removed")
    run(installed, "remove", machines.addresses.pop(), "--managers", FIRST)
    machines.wait_for_exit(1)
    shutil.rmtree(machines.directory(1))
    machines.wait_until_healthy()
    return dict(json.loads(written), secret=secret)


def make(commit: str, scratch: Path) -> None:
    """Populate a store, flush it, populate it again, kill it, and archive it with all certificates and a backup."""
    installed = install_timeless(scratch / "released", commit)
    with MixedMachines(scratch / "store", [FIRST], tls=True, partitions=2) as machines:
        machines.launch([0], installed, FIRST, "--secure", "--partitions", "2", "--splits", SPLIT)
        machines.wait_until_healthy()
        receipts = {FLUSHED: populate(machines, installed, "flushed")}
        machines.shut_down(0)
        for node in NODES:
            subprocess.run([*released.python(installed, FLUSH), machines.directory(0) / node], cwd=ROOT, check=True)
        machines.launch([0], installed)
        machines.wait_until_healthy()
        run(installed, "new-ca", "--managers", FIRST)
        receipts[LOGGED] = populate(machines, installed, "logged")
        manifest = {"cluster": machines.status()["cluster"], "receipts": receipts}
        (machines.root / MANIFEST).write_text(json.dumps(manifest))
        run(installed, "backup", machines.root / BACKUP, "--managers", FIRST)
    for node in NODES:
        store, fsm, _ = opened(machines.directory(0) / node)
        assert 0 < store.applied_index < fsm.last_applied, "a part is in the tables, and a part only in the log"
        store.close()
    with tarfile.open(ARCHIVES[commit], "w:xz") as archive:
        for path in sorted(filter(Path.is_file, machines.root.rglob("*"))):
            add_file(archive, path, machines.root)


def verify_owners(directory: Path, receipts: dict[str, Any]) -> None:
    """Check that each program's session and leases belong to it, in the stopped server of partition 0."""
    store, fsm, _ = opened(directory)
    assert isinstance(fsm, StateMachine)
    for name, prefix in PROGRAMS.items():
        leases = [number for key, number in fsm.leases.attached.items() if key.startswith(prefix.encode())]
        owners = [fsm.owner_of_session(int(receipts[prefix]["session"])), *map(fsm.leases.owner_of, leases)]
        assert owners == [f"client/{name}".encode()] * 4, "of a session, a lease, a lock and a semaphore"
    store.close()


def verify_rights(root: Path, name: str, receipt: dict[str, Any]) -> None:
    """Check what `populate` has allowed and denied, and delete the keys that `verify_content` does not expect."""
    prefix = PROGRAMS[name]
    own, foreign = (f"{each}once".encode() for each in (prefix, *set(PROGRAMS.values()) - {prefix}))
    with client_with(root / name) as store:  # It trusts only a CA that was replaced since.
        assert content.add_once(PARTITION_0, prefix.encode(), receipt["session"]) == b"7"
        assert store.get(foreign) == b"7"
        for key in spanning(prefix):
            assert content.DAY_SECONDS - 3600 < store.seconds_left(key) <= content.DAY_SECONDS
            assert store.delete(key)
        for key in (foreign, SPLIT.encode()):
            with pytest.raises(Denied):
                store.delete(key)
    with client_with(root / f"{name}_revoked") as store, pytest.raises(Denied, match="was revoked"):
        store.get(own)
    enrol(None, root / f"{name}_invited", receipt["secret"])
    with client_with(root / f"{name}_invited") as store:
        assert store.get(own) == b"7"
        with pytest.raises(Denied):
            store.get(foreign)
    MachineCertificates(root / f"{name}_removed").certify()  # as at its next start, so that expiry is not the reason
    with client_with(root / f"{name}_removed"):
        done = madkv("get", own.decode(), "--managers", FIRST)
        assert done.returncode and "was removed" in done.stderr, done


def verify(root: Path) -> None:
    """Check that an unpacked store is undamaged, and serves its data to exactly those who may have it."""
    manifest = json.loads((root / MANIFEST).read_text())
    receipts = manifest["receipts"]
    with MixedMachines(root, [FIRST], tls=True, partitions=2) as machines:
        run(None, "check", machines.directory(0))
        verify_owners(machines.directory(0) / "s0.0", receipts)
        machines.launch([0], None)
        machines.wait_until_healthy()
        machines.wait_for_level(FLOOR)
        assert machines.status()["cluster"] == manifest["cluster"]
        for name, prefix in PROGRAMS.items():
            verify_rights(root, name, receipts[prefix])
        with BlockingClient(FIRST) as store:
            verify_content(store, PARTITION_0, receipts)


def main() -> None:
    namespace.enter("MADKV_STORES_NAMESPACE", ["--net"], "ip link set lo up")
    forking.enable()
    if sys.argv[1:]:
        verify(Path(sys.argv[1]))
    elif not ARCHIVES[released.FIFTH].exists():
        with tempfile.TemporaryDirectory(prefix="madkv-stores-") as scratch:
            make(released.FIFTH, Path(scratch))


if __name__ == "__main__":
    main()
