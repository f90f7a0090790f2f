"""A program's certificate: its lifetime, its replacement while the program runs, and the warning before it expires."""

import asyncio
import os
import re
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor

from madkv import AsyncClient, BlockingClient, Denied, TwistedClient
from madkv.pki.authority import Authority, files
from madkv.pki.identity import identity_in
from madkv.tls import TLSFiles
from tests.e2e.access import enrol, invitation, succeed
from tests.processes import StoreProcess, patient_queries

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("store")


@pytest.fixture(scope="module")
def store(root: Path) -> Iterator[StoreProcess]:
    with patient_queries(), StoreProcess(root, "--secure") as store:
        yield store


def days_in(output: str) -> list[int]:
    """Return the dates in a command's output as days from now, rounded to allow for midnight."""
    dates = map(date.fromisoformat, re.findall(r" on (\d{4}-\d\d-\d\d)", output))
    return [5 * round((each - datetime.now(UTC).date()).days / 5) for each in dates]


@pytest.mark.gate
def test_each_way_to_issue_has_the_same_lifetime_and_prints_the_expiry(
    store: StoreProcess, root: Path, tmp_path: Path
) -> None:
    issue = "certificates", "--ca", root / "tls", "--dir"
    for name in "abc":
        succeed("allow", name, "--read-all", "--dir", root)
    assert days_in(succeed(*invitation(root, "a"), "--dir", tmp_path / "a")) == [3650]
    assert days_in(succeed(*issue, tmp_path / "b", "--program", "b")) == [3650]
    assert days_in(succeed(*issue, tmp_path / "c", "--program", "c", "--days", "90")) == [90]
    said = succeed("certificates", "--dir", tmp_path / "own")
    assert days_in(said) == [365, 3650] and re.findall(r"\d: (.*)", said) == ["s0, operator", "client"]


def test_the_expiry_is_that_of_the_ca_if_that_is_earlier(tmp_path: Path) -> None:
    Authority.make(tmp_path, days=100)
    assert days_in(succeed("certificates", "--ca", tmp_path, "--program", "a", "--dir", tmp_path / "a")) == [100]


def test_status_and_the_log_warn_of_a_connected_programs_expiry(
    store: StoreProcess, root: Path, tmp_path: Path
) -> None:
    authority, programs = Authority(root / "tls"), {}
    for name, days in ("soon", 29), ("later", 31):
        directory = enrol(root, tmp_path / name, name, "--write-all")
        authority.issue(directory, name, f"madkv://client/{name}", days=days, is_node=False, age_days=3000)
        succeed("allow", name, "--write-all", "--cert", directory / f"{name}.pem", "--dir", root)
        programs[name] = BlockingClient(store.address, tls=files(directory, name))
    with programs["soon"] as soon, programs["later"] as later:
        assert soon.get("a") is later.get("a") is None
        said = succeed("status", "--dir", root)
    assert "the certificate of program soon expires in 28 days" in said and "program later" not in said
    store.wait_for(r"the certificate of program soon at 127.0.0.1:\d+ expires in 28 days")


def test_status_warns_an_operator_of_the_certificate_that_it_uses(
    store: StoreProcess, root: Path, tmp_path: Path
) -> None:
    Authority(root / "tls").issue(tmp_path, "ada", "madkv://operator/ada", days=29, is_node=False, age_days=336)
    tls = "--tls-ca", root / "tls/ca.pem", "--tls-cert", tmp_path / "ada.pem", "--tls-key", tmp_path / "ada.key"
    assert "operator/ada expires in 28 days" in succeed("status", "--address", store.address, *tls)


class Program:
    """A program whose certificate is replaced while it runs."""

    def __init__(self, root: Path, directory: Path) -> None:
        self._root, self._directory, self._name = root, directory, f"p{os.urandom(4).hex()}"
        self.tls: TLSFiles = files(enrol(root, directory, self._name, "--write-all"), "client")

    def replace_and_revoke(self) -> None:
        old = identity_in(Path(self.tls.certificate)).key
        enrol(self._root, self._directory, self._name)
        succeed("revoke", self._name, "--key", old.hex(), "--dir", self._root)


@pytest.fixture
def program(store: StoreProcess, root: Path, tmp_path: Path) -> Program:
    return Program(root, tmp_path / "tls")


CALLS = {
    "get": lambda client: client.get("a"),
    "get_many": lambda client: client.get_many(["a", "b"]),
    "put": lambda client: client.put("a", "b"),
}
each_call = pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)


@pytest.mark.gate
@each_call
def test_a_denied_blocking_client_rereads_its_files(
    store: StoreProcess, program: Program, call: Callable[[Any], Any]
) -> None:
    with BlockingClient(store.address, tls=program.tls) as client:
        call(client)
        program.replace_and_revoke()
        with pytest.raises(Denied):
            call(client)
        call(client)


@pytest.mark.gate
@each_call
def test_a_denied_asyncio_client_rereads_its_files(
    store: StoreProcess, program: Program, call: Callable[[Any], Any]
) -> None:
    async def work() -> None:
        async with AsyncClient(store.address, tls=program.tls) as client:
            await call(client)
            program.replace_and_revoke()
            with pytest.raises(Denied):
                await call(client)
            await call(client)

    asyncio.run(work())


@each_call
@pytest_twisted.ensureDeferred
async def test_a_denied_twisted_client_rereads_its_files(
    store: StoreProcess, program: Program, call: Callable[[Any], Any]
) -> None:
    client = TwistedClient(reactor, store.address, tls=program.tls)
    try:
        await call(client)
        program.replace_and_revoke()
        with pytest.raises(Denied):
            await call(client)
        await call(client)
    finally:
        await client.close()


def test_a_denied_client_keeps_its_connection_if_its_files_are_gone(
    store: StoreProcess, root: Path, tmp_path: Path
) -> None:
    directory = enrol(root, tmp_path / "tls", "web", "--write", "web/")
    with BlockingClient(store.address, tls=files(directory, "client"), timeout=20) as client:
        client.put("web/a", "b")
        (directory / "client.pem").unlink()
        with pytest.raises(Denied):
            client.get("other")
        assert client.get("web/a") == b"b"
