"""`madkv start` fails closed, tested with real processes.

A refused start changes nothing, TLS is never silently disabled, and identical command lines bootstrap only one store.
"""

import json
import signal
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree

import pytest

from madkv.client.blocking import BlockingClient
from madkv.model.addresses import parse_address
from madkv.pki.authority import files
from madkv.status.query import ask_map
from tests.files import contents
from tests.needs import need_linux
from tests.processes import (
    Process,
    StoreProcess,
    free_address,
    madkv,
    madkv_command,
    madkv_refusal,
    wait_until_it_survives,
)

pytestmark = pytest.mark.slow

SERVING = r"(\w*) ?cluster (\w+); serving on"


def test_refused_starts_change_nothing_and_consume_no_invitation(tmp_path: Path) -> None:
    others, store = tmp_path / "others", tmp_path / "store"
    for name, words in (("plain", ()), ("secure", ("--secure",))):
        assert madkv("start", free_address(), "--dir", others / name, "--prepare", *words).returncode == 0
    before = contents(others)
    with StoreProcess(store, "--secure") as first:
        assert not any(path.stat().st_mode & 0o077 for node in store.glob("*.0") for path in (node, *node.iterdir()))
        assert "is not a name for a client" in madkv_refusal(1, "invite", "büro", "--dir", store)
        invitation = madkv("invite", "--dir", store).stdout.split()[3:]
        certificate = (store / "tls" / "client.pem").read_bytes()
        for words, why in (
            (("--dir", others / "plain", *invitation), f"choose an empty --dir to join cluster {first.cluster}"),
            (("--dir", others / "secure", *invitation), "this invitation does not match the CA"),
            (("--dir", others / "secure", *invitation[:2]), "choose an empty --dir to join the store at"),
            ((first.address, "--dir", others / "a" / "b", *invitation), "cannot listen on"),
            ((free_address(), "--dir", others / "a", "--secure", *invitation[:2]), "--secure would create a CA"),
            (("--dir", store, "--secure"), "is in use by"),
        ):
            assert why in madkv_refusal(1, "start", *words)
            assert contents(others) == before
        assert (store / "tls" / "client.pem").read_bytes() == certificate
        with StoreProcess(tmp_path / "second", *invitation) as second:
            assert second.cluster == first.cluster
    rmtree(store / "tls")
    refusal = madkv("start", "--dir", store, "--log-format", "json")
    assert refusal.returncode == 1 and "this store uses TLS" in json.loads(refusal.stderr)["message"]


def test_one_command_line_bootstraps_once_and_replaces_lost_disks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = sorted(free_address() for _ in range(3))
    (tmp_path / "secret").write_text("0123456789abcdef" * 2 + "\n")
    with ExitStack() as stack:

        def start(number: int) -> Process:
            words = "--peers", ",".join(addresses), "--secret-file", tmp_path / "secret"
            command = madkv_command("start", addresses[number], *words, "--dir", tmp_path / str(number))
            return stack.enter_context(Process(command))

        first, second = start(0), start(1)
        first.wait_for(f"waiting: {addresses[2]} is unreachable")
        assert not list(tmp_path.glob("*/m.*"))
        third = start(2)
        started = [machine.wait_for(SERVING).groups() for machine in (first, second, third)]
        cluster = started[0][1]
        assert started == [("new", cluster), ("joined", cluster), ("joined", cluster)]
        monkeypatch.setenv("MADKV_CERTIFICATES", str(tmp_path / "1" / "tls"))
        wait_until_it_survives(addresses[1])
        with BlockingClient(addresses[1], tls=files(tmp_path / "1" / "tls", "client")) as client:
            client.put(b"k", b"v")
        first.signal(signal.SIGKILL)
        first.wait()
        rmtree(tmp_path / "0")
        assert start(0).wait_for(SERVING).groups() == ("joined", cluster)
        second.wait_for(r"replica [12] leads group s0")
        wait_until_it_survives(addresses[0])
        with BlockingClient(addresses[0], tls=files(tmp_path / "0" / "tls", "client")) as client:
            assert client.get(b"k") == b"v"


@pytest.mark.gate
@pytest.mark.parametrize("has_tls", [False, True])
def test_new_is_refused_where_a_store_still_has_a_machine(tmp_path: Path, has_tls: bool) -> None:
    (tmp_path / "secret").write_text("0123456789abcdef" * 2)
    tls = ("--secret-file", str(tmp_path / "secret")) if has_tls else ()
    with (
        StoreProcess(tmp_path / "0", *tls) as first,
        StoreProcess(tmp_path / "1", "--join", first.address, *tls) as second,
    ):
        second.stop()
        line = madkv_refusal(1, "start", second.address, "--new", "--dir", tmp_path / "empty", *tls)
        assert f"cluster {first.cluster} has a machine at this address" in line
        assert not (tmp_path / "empty").exists()


@pytest.mark.gate
def test_a_leftover_join_does_not_stop_a_member(tmp_path: Path) -> None:
    with StoreProcess(tmp_path / "0") as first, StoreProcess(tmp_path / "1", "--join", first.address):
        pass
    with Process(madkv_command("start", first.address, "--dir", tmp_path / "other")) as other:
        other.wait_for(SERVING)
        with Process(madkv_command("start", "--dir", tmp_path / "1", "--join", first.address)) as member:
            member.wait_for(f"ignoring --join: {first.address} now belongs to another store")


@pytest.mark.gate
def test_a_machine_advertises_one_address_and_listens_on_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    need_linux("the loopback address 127.0.0.2")
    published, port = free_address(), free_address().rpartition(":")[2]
    listen = f"127.0.0.2:{port}"
    words = "--listen", listen, "--secure", "--tls-name", "kv.example"
    assert madkv("start", published, *words, "--dir", tmp_path, "--prepare").returncode == 0
    monkeypatch.setenv("MADKV_CERTIFICATES", str(tmp_path / "tls"))
    with StoreProcess(tmp_path) as store, BlockingClient(listen) as client:  # The record supplies the options.
        assert store.address == published
        assert client.put(b"k", b"v") is False
        found = ask_map(listen, files(tmp_path / "tls", "client"))
        assert found is not None and found.replicas == [[parse_address(published)]]
    assert json.loads((tmp_path / "MACHINE").read_text())["names"] == ["kv.example"]
