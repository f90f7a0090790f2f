"""Replacing the CA of running machines, and shutting out removed ones."""

import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager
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
from tests.machine.numbered import NumberedMachines
from tests.processes import Process, free_address, madkv, madkv_command, madkv_refusal
from tests.processes import wait_until_it_survives as survives
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

CALL_SECONDS_MAX = 20.0


class Store(NumberedMachines):
    def tls_of(self, number: int) -> Path:
        return self.root / str(number) / "tls"

    def ca(self, number: int) -> bytes:
        return hash_of(Authority(self.tls_of(number)).key)

    def join(self, number: int, at: int) -> None:
        self._host = self.machines[at]
        flag, address, *secret = self.invitation(at)
        assert (flag, address) == ("--join", self.addresses[at])
        self.serve(number, *secret)

    def run(self, at: int, *words: str | Path) -> str:
        """Run a command on a machine, and return its output and its messages."""
        done = madkv(*words, "--dir", self.root / str(at))
        assert done.returncode == 0, done
        return done.stdout + done.stderr

    def invitation(self, at: int, *program: str) -> list[str]:
        words = shlex.split(self.run(at, "invite", *program).partition("\n")[0])
        return words[words.index("--join") :]

    def enrol(self, at: int, name: str) -> TLSFiles:
        invitation = self.invitation(at, name, "--write-all")
        assert madkv("certificates", *invitation, "--dir", self.root / name).returncode == 0
        return files(self.root / name, "client")

    def start_three(self, *words: str) -> None:
        self.serve(0, "--secure", *words)
        for number in (1, 2):
            self.join(number, at=0)
        self.await_health(0)

    def await_health(self, at: int) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("MADKV_CERTIFICATES", str(self.tls_of(at)))
            survives(self.addresses[at])

    def client(self, tls: TLSFiles, *numbers: int) -> BlockingClient:
        addresses = ",".join(self.addresses[number] for number in numbers)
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
    with Store(tmp_path) as store:
        yield store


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


def refuses(address: str, tls: TLSFiles, error: type[MadKVError]) -> None:
    with pytest.raises(error):
        ask(address, codec.STATUS, files=tls)


def test_a_removed_leader_that_ran_the_command_is_shut_out(store: Store) -> None:
    store.start_three()
    web, first = store.enrol(0, "web"), store.addresses[0]
    assert not [output for output in map(store.output, range(3)) if "refused a connection" in output]
    assert all((store.tls_of(number) / SPARE_FILE).stat().st_size == SPARE_BYTES for number in range(3))
    pending = store.invitation(1, "late", "--write-all")
    with load(store.client(web, 0, 1, 2)):
        said = store.run(0, "remove", first)
        assert f"{first} is removed" in said and "this command no longer counts" in said
        assert "is not running" not in said
        assert store.exit_status(0) == EXIT_REMOVED
        wait_until(lambda: store.ca(1) == store.ca(2) != store.ca(0))
    key = (store.tls_of(1) / "ca.key").read_bytes()
    secret_parts = key.splitlines()[2], Authority(store.tls_of(1)).key.private_numbers().private_value.to_bytes(32)
    for path in filter(Path.is_file, (*(store.root / "0").rglob("*"), *store.root.glob("[12]/[ms]*/*"))):
        with path.open("rb") as file:
            data = file.read(32 << 20)
        assert not any(part in data for part in secret_parts), path
    # A restarted machine has only its file, because the managers have no quorum.
    store.shut_down(1, 2)
    with Process(madkv_command("start", "--dir", store.root / "1")):
        wait_until(lambda: responds(store.addresses[1], web))
        refuses(store.addresses[1], files(store.tls_of(0), "client"), Removed)
        refuses(store.addresses[1], store.forge(store.tls_of(0)), TLSError)
        store.serve(2)
        both = f"{store.addresses[2]},{pending[1]}"  # Only the second knows the invitation.
        assert madkv("certificates", "--join", both, *pending[2:], "--dir", store.root / "late").returncode == 0
        assert store.ca(1).hex() in madkv("certificates", "--refresh", pending[1], "--dir", store.root / "web").stdout
        for tls in (web, files(store.root / "late", "client")):
            with store.client(tls, 1, 2) as client:
                assert client.get(b"load")
        with Process(madkv_command("start", "--dir", store.root / "0")) as again:
            assert again.wait() == EXIT_REMOVED
        copytree(store.tls_of(0), store.tls_of(3), ignore=ignore_patterns("client.*"))
        words = "start", free_address(), "--join", pending[1], "--dir", store.root / "3"
        assert "refuses this side's certificate" in madkv_refusal(1, *words)


def responds(address: str, tls: TLSFiles) -> bool:
    try:
        return bool(ask(address, codec.STATUS, files=tls))
    except OSError, MadKVError:
        return False


def test_a_machine_with_partitions_returns_after_two_changes(store: Store) -> None:
    store.start_three("--partitions", "2")
    web, words = store.enrol(0, "web"), store.invitation(0)
    with load(store.client(web, 0, 1, 2)):
        store.shut_down(2)
        for _ in range(2):
            assert f"{store.addresses[2]} is not running" in store.run(1, "new-ca")
        store.serve(2)
        wait_until(lambda: store.ca(2) == store.ca(0))
        store.await_health(2)
        assert "replaced its CA since" in madkv_refusal(1, "start", free_address(), "--dir", store.root / "3", *words)
        # This one is lost, so it cannot keep a connection.
        store.shut_down(0)
        assert store.ca(1).hex() not in store.run(2, "remove", store.addresses[0])
    assert store.ca(1) == store.ca(2) and f"newest CA: {store.ca(1).hex()}" in store.run(1, "access")
    host, port = parse_address(store.addresses[1])
    for tls in (files(store.tls_of(0), "client"), store.forge(store.tls_of(0))):
        assert not any(responds(f"{host}:{each}", tls) for each in range(port, port + 3))
    assert all(responds(f"{host}:{each}", web) for each in range(port, port + 3))


def test_a_machine_started_with_alone_can_replace_a_ca_whose_key_is_lost(store: Store) -> None:
    store.start_three()
    web, first = store.enrol(0, "web"), store.addresses[0]
    assert "2 machines are left" in store.run(1, "remove", first)
    assert store.exit_status(0) == EXIT_REMOVED
    assert read_table(store.tls_of(0)).authority == store.ca(1) != store.ca(0)
    assert "--alone refused" in madkv_refusal(1, "start", "--alone", "--dir", store.root / "0")
    store.shut_down(1, 2)
    store.serve(0, "--alone")
    alone = store.addresses[0]
    assert responds(alone, files(store.tls_of(1), "client")) is False  # It trusts only the CA that is lost.
    assert "lacks the key of the newest CA" in madkv("status", "--dir", store.root / "0").stdout
    store.run(0, "new-ca")
    assert read_table(store.tls_of(0)).authority == store.ca(0)
    refuses(alone, TLSFiles(web.ca, *(str(store.tls_of(1) / name) for name in ("client.pem", "client.key"))), Removed)
    with store.client(web, 0) as client:
        client.put(b"k", b"v")


def test_a_shared_secret_is_replaced_without_downtime(store: Store) -> None:
    old, new = store.root / "old", store.root / "new"
    for path in (old, new):
        path.write_text(path.name * 16)
    store.serve(0, "--secret-file", str(old))
    first = store.addresses[0]
    for number in (1, 2, 3):
        store.serve(number, "--secret-file", str(old))
    store.await_health(0)
    web, stolen = store.enrol(0, "web"), store.ca(0)
    with load(store.client(web, 0, 1, 2)):
        assert "still has access to all data, because this store derives" in store.run(0, "remove", store.addresses[3])
        assert "--secret-file FILE" in madkv_refusal(1, "new-ca", "--dir", store.root / "0")
        assert "had that secret" in madkv_refusal(1, "new-ca", "--secret-file", old, "--dir", store.root / "0")
        for _ in range(2):  # The command may have been interrupted.
            store.run(0, "new-ca", "--secret-file", new)
        assert stolen != store.ca(0) == store.ca(1) == store.ca(2)
        refuses(first, store.forge(store.tls_of(3)), TLSError)
        store.shut_down(1)
        store.serve(1, "--secret-file", str(old))  # It restarts before its file is updated.
        store.await_health(0)
        lost = store.addresses[2]
        store.shut_down(2)
        rmtree(store.root / "2")
        words = "start", lost, "--dir", store.root / "2", "--secret-file"
        assert "cannot join" in madkv_refusal(1, *words, old, "--join", first)
        peers = ",".join(store.addresses[:3])
        with Process(madkv_command(*words, new, "--peers", peers)) as replacement:
            replacement.wait_for("joined cluster")
            wait_until(lambda: responds(lost, web))
            assert hash_of(own_key(store.tls_of(2))) in read_table(store.tls_of(0)).machines
        store.serve(2, "--secret-file", str(new))


def test_a_store_with_an_earlier_ones_ca_can_admit_its_programs_and_its_earlier_cas_stay_void(store: Store) -> None:
    store.serve(0, "--secure")
    web, stolen = store.enrol(0, "web"), copytree(store.tls_of(0), store.root / "stolen")
    store.run(0, "new-ca")
    (saved := store.root / "rights.json").write_text(store.run(0, "access", "--json"))
    store.shut_down(0)
    copytree(store.tls_of(0), store.tls_of(1), ignore=ignore_patterns("client.*", "invitations"))
    store.serve(1)
    store.run(1, "access", "--load", saved)
    store.run(1, "allow", "web", "--cert", web.certificate)
    store.join(2, at=1)
    second = store.addresses[2]
    wait_until(lambda: responds(second, web))
    refuses(second, files(stolen, "client"), TLSError)
    with store.client(web, 1) as client:
        client.put(b"k", b"v")


def test_a_removal_names_the_machine_that_is_off_and_still_trusts_the_removed_one(store: Store) -> None:
    store.start_three()
    store.join(3, at=0)  # a standby, so the others keep their quorum without it
    gone, off = store.addresses[0], store.addresses[3]
    store.shut_down(3)
    assert f"{off} is not running, and trusts {gone} until" in store.run(0, "remove", gone)
