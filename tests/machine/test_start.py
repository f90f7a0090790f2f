"""`madkv start`: a durable store in one process."""

import os
import re
import resource
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.pki.authority import files, options_of
from tests.processes import Process, StoreProcess, free_address, madkv, madkv_refusal


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreProcess]:
    with StoreProcess(tmp_path_factory.mktemp("store") / "new" / "data") as store:
        yield store


def directory_of(store: Process) -> Path:
    return Path(store._process.args[-1])  # type: ignore[index, arg-type]


@pytest.mark.usefixtures("fresh_interpreters")
def test_data_survives_a_kill_and_an_address_change(tmp_path: Path) -> None:
    with StoreProcess(tmp_path) as store, BlockingClient(store.address) as client:
        for number in range(100):
            client.put(b"%d" % number, b"kept")
        store.signal(signal.SIGKILL)
        store.wait()
    with StoreProcess(tmp_path) as again, BlockingClient(store.address) as client:
        assert (again.cluster, again.address) == (store.cluster, store.address)
        assert len(client.scan(b"", b"~")) == 100
        assert again.stop() == 0
        assert again.lines["stderr"] == []
    with StoreProcess(tmp_path, address=free_address()) as moved, BlockingClient(managers=moved.address) as client:
        assert moved.address != store.address
        assert len(client.scan(b"", b"~")) == 100


@pytest.mark.gate
@pytest.mark.skipif(sys.platform != "linux", reason="limits of another process")
def test_the_process_exits_if_a_replica_fails(tmp_path: Path) -> None:
    with StoreProcess(tmp_path) as store, BlockingClient(store.address) as client:
        client.put(b"k", b"before")
        resource.prlimit(store.pid, resource.RLIMIT_FSIZE, (4096, 4096))  # type: ignore[attr-defined]
        writing = threading.Thread(target=client.put, args=(b"k", b"after"))
        writing.start()
        assert store.wait() == 1
        assert re.search(r"a commit failed: .*File too large", store.lines["stderr"][-1])
        with StoreProcess(tmp_path):
            writing.join()
            assert client.get(b"k") == b"after"


@pytest.mark.gate
def test_usage_errors_are_one_line(store: StoreProcess, tmp_path: Path) -> None:
    directory = directory_of(store)
    process = re.escape(f"process {store.pid} (")
    for words, line in (
        ((free_address(), "--dir", directory), rf"the directory {directory} is in use by {process}"),
        (("--alone", "--dir", directory), "already running. Stop it first"),
        ((store.address, "--dir", tmp_path / "a"), f"cannot listen on {store.address}: .* in use by {process}"),
        ((free_address(), "--dir", directory / "s0.0"), "is the directory of a single node"),
        ((free_address(), "--dir", directory.parent.parent), "contains unrelated files, such as new"),
    ):
        assert re.search(line, madkv_refusal(1, "start", *words)), line
    with BlockingClient(store.address) as client:
        assert client.put(b"still here", b"") is False


@pytest.mark.gate
def test_operator_commands_work_at_the_address_that_clients_use(store: StoreProcess, tmp_path: Path) -> None:
    with BlockingClient(store.address) as client:
        client.put(b"k", b"v")
    managers = "--managers", store.address
    status = madkv("status", *managers)
    assert (status.returncode, status.stderr) == (0, "")
    assert [line.split()[:2] for line in status.stdout.splitlines()[1:3]] == [["m.0", "leader"], ["s0.0", "leader"]]
    for words in (
        ("backup", tmp_path / "file"),
        ("finish-upgrade",),
        ("transfer-leader", "s0.0"),
        ("transfer-leader", "m.0"),
        ("move", f"s0={store.address}"),
    ):
        done = madkv(*words, *managers)
        assert (done.returncode, done.stderr) == (0, ""), done


@pytest.mark.gate
def test_a_machine_serves_tls_with_the_certificates_made_for_a_single_server(tmp_path: Path) -> None:
    assert madkv("certificates", "--dir", tmp_path / "tls").returncode == 0
    with StoreProcess(tmp_path / "data", *options_of(tmp_path / "tls", "s0")) as store:
        operator = "--managers", store.address, *options_of(tmp_path / "tls", "operator")
        assert madkv("allow", "client", "--write=k", *operator).returncode == 0
        with BlockingClient(store.address, tls=files(tmp_path / "tls", "client")) as client:
            assert client.put(b"k", b"v") is False
        assert madkv("status", *operator).returncode == 0


@pytest.mark.gate
def test_a_store_requires_both_of_its_nodes(store: StoreProcess, tmp_path: Path) -> None:
    with StoreProcess(tmp_path) as other:
        other.stop()
    line = madkv_refusal(1, "start", "--dir", tmp_path, "--join", store.address)
    assert f" belongs to cluster {other.cluster}; choose an empty --dir to join cluster {store.cluster}" in line
    checked = madkv("check", tmp_path)
    assert checked.returncode == 0 and len(re.findall(r"^node", checked.stdout, re.M)) == 2
    os.truncate(tmp_path / "m.0" / "data.mdb", 5000)
    assert "m.0" in madkv_refusal(1, "start", "--dir", tmp_path), "the server does not continue without its manager"
    for node in ("m.0", "s0.0"):
        os.rename(tmp_path / node, tmp_path / "away")
        assert f"{node} is missing from" in madkv_refusal(1, "start", "--new", "--dir", tmp_path)
        os.rename(tmp_path / "away", tmp_path / node)
