"""Replacing the CA of running machines, and shutting out removed ones."""

import shlex
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from shutil import copytree, ignore_patterns, rmtree

import pytest

from madkv.client.blocking import BlockingClient
from madkv.errors import MadKVError, Removed, TLSError
from madkv.model.addresses import parse_address
from madkv.node.process import EXIT_REMOVED
from madkv.pki.authority import Authority, files
from madkv.pki.machine_certificates import MachineCertificates, own_key
from madkv.pki.rotation import hash_of, read_table
from madkv.status.query import ask
from madkv.storage.spare import SPARE_BYTES, SPARE_FILE
from madkv.tls import TLSFiles
from madkv.wire import codec
from tests.processes import (
    Process,
    StoreProcess,
    free_address,
    madkv,
    madkv_command,
    madkv_refusal,
)
from tests.processes import wait_until_it_survives as survives
from tests.waiting import wait_until

pytestmark = pytest.mark.ci

CALL_SECONDS_MAX = 20.0


class Store:
    """Machines 0, 1 and so on, in directories with these names."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self._stack = root, stack
        self.machines: dict[int, StoreProcess] = {}

    def tls(self, number: int) -> Path:
        return self.root / str(number) / "tls"

    def ca(self, number: int) -> bytes:
        return hash_of(Authority(self.tls(number)).key)

    def start(self, number: int, *words: str) -> StoreProcess:
        self.machines[number] = self._stack.enter_context(StoreProcess(self.root / str(number), *words))
        return self.machines[number]

    def run(self, at: int, *words: str | Path) -> str:
        """Run a command on a machine, and return its output and its messages."""
        done = madkv(*words, "--dir", self.root / str(at))
        assert done.returncode == 0, done
        return done.stdout + done.stderr

    def invitation(self, at: int, *program: str) -> list[str]:
        words = shlex.split(self.run(at, "invite", *program).partition("\n")[0])
        return words[words.index("--join") :]

    def program(self, at: int, name: str) -> TLSFiles:
        assert madkv("certificates", *self.invitation(at, name), "--dir", self.root / name).returncode == 0
        return files(self.root / name, "client")

    def grow(self, *words: str) -> None:
        self.start(0, "--secure", *words)
        for number in (1, 2):
            self.start(number, *self.invitation(0))
        self.await_health(0)

    def await_health(self, at: int) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("MADKV_CERTIFICATES", str(self.tls(at)))
            survives(self.machines[at].address)

    def client(self, tls: TLSFiles, *numbers: int) -> BlockingClient:
        addresses = ",".join(self.machines[number].address for number in numbers)
        return BlockingClient(managers=addresses, tls=tls, timeout=CALL_SECONDS_MAX)

    def forge(self, stolen: Path) -> TLSFiles:
        """Sign a new key for every name of machine 0 with the CA in a directory."""
        forged = self.root / "forged"
        rmtree(forged, ignore_errors=True)
        own = MachineCertificates(copytree(stolen, forged, ignore=ignore_patterns("client.*")))
        own.certify(["m.0", "s0.0"])
        return own.files


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with ExitStack() as stack:
        yield Store(tmp_path, stack)


@contextmanager
def load(client: BlockingClient) -> Iterator[None]:
    """Write and read in the background. No call may fail."""
    stop, outcomes = threading.Event(), list[object]()

    def work() -> None:
        while not stop.wait(0.02):  # A modest rate keeps the test cheap.
            try:
                client.put(b"load", value := b"%d" % len(outcomes))
                outcomes.append(client.get(b"load") == value)
            except MadKVError as error:
                outcomes.append(error)

    with client:
        (thread := threading.Thread(target=work)).start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
    assert set(outcomes) == {True}


# Other processes send no notification.


def refuses(machine: StoreProcess, tls: TLSFiles, error: type[MadKVError]) -> None:
    with pytest.raises(error):
        ask(machine.address, codec.STATUS, files=tls)


def test_a_removed_leader_that_ran_the_command_is_shut_out(store: Store) -> None:
    store.grow()
    web, first = store.program(0, "web"), store.machines[0]
    assert not [each.output for each in store.machines.values() if "refused a connection" in each.output]
    assert all((store.tls(number) / SPARE_FILE).stat().st_size == SPARE_BYTES for number in range(3))
    pending = store.invitation(1, "late")
    with load(store.client(web, 0, 1, 2)):
        said = store.run(0, "remove", first.address)
        assert f"{first.address} is removed" in said and "this command no longer counts" in said
        assert "is not running" not in said
        assert first.wait() == EXIT_REMOVED
        wait_until(lambda: store.ca(1) == store.ca(2) != store.ca(0))
    key = (store.tls(1) / "ca.key").read_bytes()
    secret_parts = key.splitlines()[2], Authority(store.tls(1)).key.private_numbers().private_value.to_bytes(32)
    for path in filter(Path.is_file, (*(store.root / "0").rglob("*"), *store.root.glob("[12]/[ms]*/*"))):
        with path.open("rb") as file:
            data = file.read(32 << 20)
        assert not any(part in data for part in secret_parts), path
    # A restarted machine has only its file, because the managers have no quorum.
    for number in (1, 2):
        store.machines[number].stop()
    with Process(madkv_command("start", "--dir", store.root / "1")):
        wait_until(lambda: responds(store.machines[1].address, web))
        refuses(store.machines[1], files(store.tls(0), "client"), Removed)
        refuses(store.machines[1], store.forge(store.tls(0)), TLSError)
        store.start(2)
        both = f"{store.machines[2].address},{pending[1]}"  # Only the second knows the invitation.
        assert madkv("certificates", "--join", both, *pending[2:], "--dir", store.root / "late").returncode == 0
        assert store.ca(1).hex() in madkv("certificates", "--refresh", pending[1], "--dir", store.root / "web").stdout
        for tls in (web, files(store.root / "late", "client")):
            with store.client(tls, 1, 2) as client:
                assert client.get(b"load")
        with Process(madkv_command("start", "--dir", store.root / "0")) as again:
            assert again.wait() == EXIT_REMOVED
        copytree(store.tls(0), store.tls(3), ignore=ignore_patterns("client.*"))
        words = "start", free_address(), "--join", pending[1], "--dir", store.root / "3"
        assert "refuses this side's certificate" in madkv_refusal(1, *words)


def responds(address: str, tls: TLSFiles) -> bool:
    try:
        return bool(ask(address, codec.STATUS, files=tls))
    except (OSError, MadKVError):
        return False


def test_a_machine_with_partitions_returns_after_two_changes(store: Store) -> None:
    store.grow("--partitions", "2")
    web, words = store.program(0, "web"), store.invitation(0)
    with load(store.client(web, 0, 1, 2)):
        store.machines[2].stop()
        for _ in range(2):
            assert f"{store.machines[2].address} is not running" in store.run(1, "new-ca")
        store.start(2)
        wait_until(lambda: store.ca(2) == store.ca(0))
        store.await_health(2)
        assert "replaced its CA since" in madkv_refusal(1, "start", free_address(), "--dir", store.root / "3", *words)
        # This one is lost, so it cannot keep a connection.
        store.machines[0].end()
        assert store.ca(1).hex() not in store.run(2, "remove", store.machines[0].address)
    assert store.ca(1) == store.ca(2) and f"newest CA: {store.ca(1).hex()}" in store.run(1, "access")
    host, port = parse_address(store.machines[1].address)
    for tls in (files(store.tls(0), "client"), store.forge(store.tls(0))):
        assert not any(responds(f"{host}:{each}", tls) for each in range(port, port + 3))
    assert all(responds(f"{host}:{each}", web) for each in range(port, port + 3))


def test_a_machine_started_with_alone_can_replace_a_ca_whose_key_is_lost(store: Store) -> None:
    store.grow()
    web, first = store.program(0, "web"), store.machines[0]
    assert "2 machines are left" in store.run(1, "remove", first.address)
    assert first.wait() == EXIT_REMOVED
    assert read_table(store.tls(0)).authority == store.ca(1) != store.ca(0)
    assert "--alone refused" in madkv_refusal(1, "start", "--alone", "--dir", store.root / "0")
    for number in (1, 2):
        store.machines[number].stop()
    alone = store.start(0, "--alone")
    assert responds(alone.address, files(store.tls(1), "client")) is False  # It trusts only the CA that is lost.
    assert "lacks the key of the newest CA" in madkv("status", "--dir", store.root / "0").stdout
    store.run(0, "new-ca")
    assert read_table(store.tls(0)).authority == store.ca(0)
    refuses(alone, TLSFiles(web.ca, *(str(store.tls(1) / name) for name in ("client.pem", "client.key"))), Removed)
    with store.client(web, 0) as client:
        client.put(b"k", b"v")


def test_a_shared_secret_is_replaced_without_downtime(store: Store) -> None:
    old, new = store.root / "old", store.root / "new"
    for path in (old, new):
        path.write_text(path.name * 16)
    first = store.start(0, "--secret-file", str(old))
    for number in (1, 2, 3):
        store.start(number, "--join", first.address, "--secret-file", str(old))
    store.await_health(0)
    web, stolen = store.program(0, "web"), store.ca(0)
    with load(store.client(web, 0, 1, 2)):
        assert "still has access to all data, because this store derives" in store.run(
            0, "remove", store.machines[3].address
        )
        assert "--secret-file FILE" in madkv_refusal(1, "new-ca", "--dir", store.root / "0")
        assert "had that secret" in madkv_refusal(1, "new-ca", "--secret-file", old, "--dir", store.root / "0")
        for _ in range(2):  # The command may have been interrupted.
            store.run(0, "new-ca", "--secret-file", new)
        assert stolen != store.ca(0) == store.ca(1) == store.ca(2)
        refuses(first, store.forge(store.tls(3)), TLSError)
        store.machines[1].stop()
        store.start(1, "--secret-file", str(old))  # It restarts before its file is updated.
        store.await_health(0)
        lost = store.machines[2]
        lost.end()
        rmtree(store.root / "2")
        words = "start", lost.address, "--dir", store.root / "2", "--secret-file"
        assert "cannot join" in madkv_refusal(1, *words, old, "--join", first.address)
        peers = ",".join(store.machines[number].address for number in range(3))
        with Process(madkv_command(*words, new, "--peers", peers)) as replacement:
            replacement.wait_for("joined cluster")
            wait_until(lambda: responds(lost.address, web))
            assert hash_of(own_key(store.tls(2))) in read_table(store.tls(0)).machines
        store.start(2, "--secret-file", str(new))


def test_a_restored_store_keeps_its_programs_and_its_earlier_cas_stay_void(store: Store) -> None:
    store.start(0, "--secure")
    web, stolen = store.program(0, "web"), copytree(store.tls(0), store.root / "stolen")
    store.run(0, "new-ca")
    (saved := store.root / "rights.json").write_text(store.run(0, "access", "--json"))
    store.machines[0].stop()
    copytree(store.tls(0), store.tls(1), ignore=ignore_patterns("client.*", "invitations"))
    store.start(1)
    store.run(1, "access", "--load", saved)
    second = store.start(2, *store.invitation(1))
    wait_until(lambda: responds(second.address, web))
    refuses(second, files(stolen, "client"), TLSError)
    with store.client(web, 1) as client:
        client.put(b"k", b"v")


def test_a_removal_names_the_machine_that_is_off_and_still_trusts_the_removed_one(store: Store) -> None:
    store.grow()
    store.start(3, *store.invitation(0))  # a standby, so the others keep their quorum without it
    gone, off = store.machines[0].address, store.machines[3].address
    store.machines[3].stop()
    assert f"{off} is not running, and trusts {gone} until" in store.run(0, "remove", gone)
