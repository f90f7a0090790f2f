"""Commands connect again when a node sheds their TLS handshake. test_tls_crowd.py tests the shedding itself."""

import itertools
import secrets
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from madkv.errors import TLSError
from madkv.model.addresses import parse_address
from madkv.pki import refresh
from madkv.tls import OVERLOADED, PRIORITY_HEADER
from tests.client.proxy import Relay
from tests.e2e.access import enrol, invitation, succeed
from tests.processes import StoreProcess, free_address, madkv

pytestmark = pytest.mark.slow

USER_CANCELED_ALERT = b"\x15\x03\x03\x00\x02\x02\x5a"
READ_BYTES = 1 << 16


class CrowdedPort(Relay):
    """Sheds every other handshake that lacks the priority mark, so each step of a command is shed once."""

    def __init__(self, address: str) -> None:
        self.shed = 0
        self._is_full = itertools.cycle([True, False])
        super().__init__(*parse_address(address))

    def _pump(self, source: socket.socket, sink: socket.socket, direction: str) -> None:
        with suppress(OSError):
            data = source.recv(READ_BYTES)
            if direction == "request" and data and not data.startswith(PRIORITY_HEADER) and next(self._is_full):
                self.shed += 1
                source.sendall(USER_CANCELED_ALERT)
            else:
                while data:
                    sink.sendall(data)
                    data = source.recv(READ_BYTES)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("shed") / "store"


@pytest.fixture(scope="module")
def store(root: Path) -> Iterator[StoreProcess]:
    secret = root.with_name("secret")
    secret.write_text(secrets.token_hex(32))
    with StoreProcess(root, "--secure", f"--program=declared,write=web/,secret-file={secret}") as store:
        yield store


@pytest.fixture
def port(store: StoreProcess) -> Iterator[CrowdedPort]:
    with CrowdedPort(store.address) as port:
        yield port


@pytest.mark.gate
def test_an_invited_program_enrols(root: Path, port: CrowdedPort, tmp_path: Path) -> None:
    secret = invitation(root, "invited", "--write", "web/")[-1]
    succeed("certificates", "--join", port.address, "--secret", secret, "--dir", tmp_path)
    assert port.shed == 2


@pytest.mark.gate
def test_a_declared_program_enrols_and_says_why_it_waits(root: Path, port: CrowdedPort, tmp_path: Path) -> None:
    done = madkv("certificates", "--join", port.address, "--secret-file", root.with_name("secret"), "--dir", tmp_path)
    assert done.returncode == 0, done
    assert f"{port.address}: {OVERLOADED}" in done.stderr


@pytest.mark.gate
def test_a_program_refreshes_its_ca(root: Path, port: CrowdedPort, tmp_path: Path) -> None:
    enrol(root, tmp_path, "refreshing", "--write", "web/")
    assert "already has the newest CA" in succeed("certificates", "--refresh", port.address, "--dir", tmp_path)
    assert port.shed == 1


@pytest.mark.gate
def test_the_retries_end_with_the_reason(
    root: Path, port: CrowdedPort, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    enrol(root, tmp_path, "impatient", "--write", "web/")
    monkeypatch.setattr(refresh, "SHED_SECONDS_MAX", 0)
    with pytest.raises(TLSError, match=OVERLOADED):
        refresh.refresh(tmp_path, parse_address(port.address))


@pytest.mark.gate
@pytest.mark.parametrize("words", [("put", "key", "value"), ("access",)])
def test_commands_of_clients_and_operators_succeed(
    root: Path, port: CrowdedPort, words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MADKV_CERTIFICATES", str(root / "tls"))
    succeed(*words, "--address", port.address)
    assert port.shed > 0


@pytest.mark.gate
def test_an_invited_machine_joins(root: Path, port: CrowdedPort, tmp_path: Path) -> None:
    secret = succeed("invite", "--dir", root).split("--secret ")[1].split()[0]
    succeed("start", free_address(), "--dir", tmp_path, "--join", port.address, "--secret", secret, "--prepare")
    assert port.shed == 2
