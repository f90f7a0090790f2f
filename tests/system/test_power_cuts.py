"""Commands sync the files that they write, and a zeroed file is not taken for content."""

import os
import re
import subprocess
import sys

import pytest

from madkv import cli
from madkv.errors import InvalidArgument
from madkv.gateway.options import _password
from madkv.pki import authority, invitations
from madkv.pki.declarations import read_secret
from madkv.pki.machine_certificates import read_shared_secret
from madkv.runtime.crash_note import CrashNote
from madkv.storage.directory.directory import CRASH_FILE
from madkv.trial_cluster.cluster import Cluster
from tests.needs import need_linux
from tests.processes import COMMAND_SECONDS_MAX, StoreProcess, madkv


@pytest.fixture
def unsynced(monkeypatch):
    """Return a function that lists the paths in a tree whose content or name a power cut could lose."""
    need_linux("an fsync that reaches the disk")
    contents = set()
    names = set()

    def fsync(file, real=os.fsync):
        real(file)
        inode = os.fstat(file).st_ino
        contents.add(inode)
        if os.path.isdir(file):
            names.update((inode, name) for name in os.listdir(file))

    def is_synced(path):
        return path.stat().st_ino in contents and (path.parent.stat().st_ino, path.name) in names

    monkeypatch.setattr(os, "fsync", fsync)
    return lambda root: [path for path in (root, *root.rglob("*")) if not is_synced(path)]


def test_certificates_invitations_and_a_local_topology_are_synced(unsynced, tmp_path):
    root = tmp_path / "new"
    cluster = Cluster.local(root / "cluster", 1, 1, tls=True)
    cluster.prepare()
    assert unsynced(root) == []
    invitations.invite(cluster.certificates)
    assert unsynced(root) == []
    authority.make_for_program(root / "programs" / "web", "web", None, cluster.certificates)
    assert unsynced(root) == []


@pytest.mark.gate
def test_fetched_certificates_are_synced(unsynced, tmp_path):
    secret = tmp_path / "secret"
    secret.write_text(os.urandom(32).hex())
    with StoreProcess(tmp_path / "store", "--new", "--secure", f"--program=job,read-all,secret-file={secret}") as store:
        invitation = re.findall(
            r"--secret (\S+)", madkv("invite", "web", "--write-all", "--dir", tmp_path / "store").stdout
        )[0]
        for name, option in ("web", f"--secret={invitation}"), ("job", f"--secret-file={secret}"):
            assert cli.main(["certificates", f"--dir={tmp_path / name}", f"--join={store.address}", option]) == 0
            assert unsynced(tmp_path / name) == []


@pytest.mark.gate
def test_an_export_to_a_file_is_synced_when_it_is_complete(durable_store, tmp_path):
    need_linux("an fsync that reaches the disk")
    watched = (
        "import os, runpy, sys; os.fsync = lambda file: print(os.fstat(file).st_size, file=sys.stderr); "
        "runpy.run_module('madkv.cli', run_name='__main__')"
    )
    server = f"--server={durable_store.address}"
    assert madkv("put", server, "exported", "v").returncode == 0
    with (tmp_path / "pairs").open("wb") as file:
        command = [sys.executable, "-c", watched, "export", server]
        done = subprocess.run(command, stdout=file, stderr=subprocess.PIPE, timeout=COMMAND_SECONDS_MAX, check=True)
    assert done.stderr == b"%d\n" % (tmp_path / "pairs").stat().st_size


def test_a_zeroed_crash_note_is_blank(tmp_path):
    (tmp_path / CRASH_FILE).write_bytes(bytes(64))
    assert not CrashNote(tmp_path).has_crashed


@pytest.mark.parametrize("read", [read_shared_secret, read_secret, _password])
def test_a_zeroed_secret_is_refused(read, tmp_path):
    (tmp_path / "secret").write_bytes(bytes(65))
    with pytest.raises(InvalidArgument, match="only zero bytes"):
        read(tmp_path / "secret")
