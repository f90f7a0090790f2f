"""Making room in the rights table, and issuing programs' certificates, on real stores."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import run

import attrs
import pytest

from madkv.model.rights import Row, Table
from madkv.operate.security import rights
from madkv.pki import unlisted_keys
from madkv.pki.authority import Authority
from madkv.pki.identity import identity_in
from madkv.pki.rotation import hash_of
from tests.e2e.access import assert_shut_out, await_machines, client, enrol, invitation, succeed, table_of
from tests.processes import StoreProcess, madkv, madkv_refusal, patient_queries

pytestmark = pytest.mark.slow

AMP_SCRIPT = """
import sys
from pathlib import Path
from twisted.internet import ssl
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol, wrapClientTLS
from twisted.internet.task import react
from twisted.protocols.amp import AMP
from madkv.wire.commands import Put

async def main(reactor, port, directory):
    ca, certificate, key = (Path(directory, name).read_bytes() for name in ("ca.pem", "client.pem", "client.key"))
    mine = ssl.PrivateCertificate.loadPEM(certificate + key)
    options = ssl.optionsForClientTLS("127.0.0.1", ssl.Certificate.loadPEM(ca), mine)
    server = await connectProtocol(wrapClientTLS(options, TCP4ClientEndpoint(reactor, "127.0.0.1", int(port))), AMP())
    await server.callRemote(Put, key=b"colour", value=b"green")

react(main, sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def _patient() -> Iterator[None]:
    with patient_queries():
        yield


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("store")


@pytest.fixture(scope="module")
def store(root: Path) -> Iterator[StoreProcess]:
    with StoreProcess(root, "--secure") as store:
        yield store


def fill(root: Path, row: Row) -> None:
    """Add copies of a row until fewer than 40 bytes are free."""

    def edit(table: Table) -> Table:
        for length in (200, 10):
            one, two = (Table(programs={each * length: row for each in names}) for names in ("a", "ab"))
            row_bytes = one.free_bytes - two.free_bytes
            more = {f"{number:0{length}}": row for number in range((table.free_bytes - 2) // row_bytes)}
            table = attrs.evolve(table, programs={**table.programs, **more})
        return table

    rights.change(rights.admin_client_in(root), edit)


@pytest.mark.gate
def test_one_key_is_revoked_and_the_others_keep_working(store: StoreProcess, root: Path, tmp_path: Path) -> None:
    first, second, third = (enrol(root, tmp_path / name, "fleet", "--write", "web/") for name in "abc")
    with client(store.address, first) as program:
        program.put("web/a", "1")
        assert "keeps 2 of its 3 keys" in succeed("revoke", "fleet", "--cert", second / "client.pem", "--dir", root)
        succeed("revoke", "fleet", "--key", identity_in(third / "client.pem").key.hex(), "--dir", root)
        assert program.get("web/a") == b"1"
    for directory in (second, third):
        assert_shut_out(store.address, directory, "this key of program fleet was revoked")


def test_a_deleted_row_revives_no_key_and_no_invitation(store: StoreProcess, root: Path, tmp_path: Path) -> None:
    old, unused = enrol(root, tmp_path / "old", "preview", "--write=web/"), invitation(root, "preview")
    for name in ("preview", "kept"):
        other = invitation(root, name, "--write=web/")
        succeed("revoke", name, "--dir", root)
    bystander = invitation(root, "bystander", "--read-all")
    succeed("access", "--prune", "preview", "--dir", root)
    assert table_of(root).revoked == ["kept"]
    succeed("access", "--prune", "--dir", root)
    assert_shut_out(store.address, old, "has no rights")
    for name, words in (("preview", unused), ("kept", other)):
        enrol(root, tmp_path / name, name, "--write", "web/")
        assert "is void" in madkv_refusal(1, *words, "--dir", tmp_path / "late")
    assert_shut_out(store.address, old, "is not listed")
    succeed(*bystander, "--dir", tmp_path / "bystander")


@pytest.mark.gate
def test_an_invitation_does_not_change_the_rights_of_running_programs(store: StoreProcess, root: Path) -> None:
    for words in (("--write", "web/"), ("--write", "web/"), ()):
        assert "team may write web/" in madkv("invite", "team", *words, "--dir", root).stderr
    assert "`madkv allow`" in madkv_refusal(1, "invite", "team", "--write", "shop/", "--dir", root)
    assert table_of(root).programs["team"].write == (b"web/",)


def test_a_programs_certificate_comes_without_operator_keys(store: StoreProcess, root: Path, tmp_path: Path) -> None:
    succeed("allow", "job", "--write", "job/", "--dir", root)
    issue = "certificates", "--ca", root / "tls", "--dir"
    assert "keys of an operator" in madkv_refusal(1, *issue, tmp_path / "all", "--clients", "job")
    done = madkv(*issue, tmp_path / "job", "--program", "job")
    assert (done.returncode, done.stderr) == (0, "job may write job/\n")
    assert {each.name for each in (tmp_path / "job").iterdir()} == {"ca.pem", "client.pem", "client.key"}
    with client(store.address, tmp_path / "job") as program:
        program.put("job/a", "1")
    assert_shut_out(store.address, tmp_path / "job", "may not read")
    store.wait_for("denied a call from .*: program job may not read the key 'web/a'")
    assert "needs --ca" in madkv_refusal(1, "certificates", "--program", "job", "--dir", tmp_path / "none")


def test_other_tls_clients_work_after_a_new_ca(store: StoreProcess, root: Path, tmp_path: Path) -> None:
    refreshed, early = enrol(root, tmp_path / "refreshed", "amp", "--write-all"), invitation(root, "amp")
    succeed("new-ca", "--dir", root)
    enrol(root, tmp_path / "invited", "amp")
    succeed(*early, "--dir", tmp_path / "early")
    succeed("certificates", "--ca", root / "tls", "--program", "amp", "--dir", tmp_path / "issued")
    succeed("certificates", "--refresh", store.address, "--dir", refreshed)
    assert "already has" in succeed("certificates", "--refresh", store.address, "--dir", refreshed)
    newest = hash_of(Authority(root / "tls").key)
    succeed("new-ca", "--dir", root)  # They must also follow a later change.
    for name in ("invited", "early", "issued", "refreshed"):
        trusted = tmp_path / name / "ca.pem"
        assert (identity_in(trusted).key, trusted.read_text().count("BEGIN")) == (newest, 1)
        run([sys.executable, "-c", AMP_SCRIPT, store.address.partition(":")[2], tmp_path / name], check=True)


def test_certificates_from_a_stopped_store_work_once_it_serves(tmp_path: Path) -> None:
    root = tmp_path / "store"
    issue = "certificates", "--ca", root / "tls", "--program"
    with StoreProcess(root, "--secure"):
        for name in ("gone", "limited", "since"):
            succeed("allow", name, "--read-all", "--dir", root)
            succeed("revoke", name, "--dir", root)
        for name in ("new", "limited", "since"):
            succeed("allow", name, "--write", "job/", "--dir", root)
    for name in ("new", "limited", "since"):
        succeed(*issue, name, "--dir", tmp_path / name)
    assert "gone was revoked" in madkv_refusal(1, *issue, "gone", "--dir", tmp_path / "gone")
    assert "unknown has no rights yet" in madkv_refusal(1, *issue, "unknown", "--dir", tmp_path / "gone")
    assert not (tmp_path / "gone").exists()
    # As if the other machines had revoked the program while this one was off.
    unlisted_keys.add(root / "tls", "since", identity_in(tmp_path / "since" / "client.pem").key, 0)
    with StoreProcess(root) as store:
        assert not unlisted_keys.paths(root / "tls")
        for name in ("new", "limited"):
            with client(store.address, tmp_path / name) as program:
                program.put("job/a", "1")
        assert_shut_out(store.address, tmp_path / "limited", "program limited may not read")
        assert_shut_out(store.address, tmp_path / "since", "is not listed")
        store.wait_for("stays unlisted, and is refused: program since was revoked")
        succeed("revoke", "new", "--dir", root)
    with StoreProcess(root, "--insecure") as store:
        assert "no TLS, and so no access control" in succeed("access", "--address", store.address)
        assert not json.loads(succeed("access", "--json", "--address", store.address))["tls"]
        for words in (("access", "--close"), ("revoke", "new")):  # Neither would change the table.
            assert "rights need TLS" in madkv_refusal(1, *words, "--address", store.address)


def test_new_ca_and_remove_prune_revoked_programs_from_a_full_rights_table(tmp_path: Path) -> None:
    root, gone = tmp_path / "first", Row(revocations=1)
    with StoreProcess(root, "--secure"):
        fill(root, gone)  # There is no room to list the next machine either.
        with StoreProcess(tmp_path / "second", *invitation(root)[2:]) as second:
            done = madkv("new-ca", "--dir", root)
            assert done.returncode == 0 and "rows of revoked programs were deleted" in done.stderr, done
            await_machines(root, 2)
            fill(root, Row(write=(b"a",)))
            before = table_of(root)
            said = madkv_refusal(1, "remove", second.address, "--dir", root)
            assert "for programs with rights" in said and "`madkv revoke`" in said
            assert table_of(root) == before
            rights.change(rights.admin_client_in(root), lambda table: table.without(table.programs))
            fill(root, gone)
            done = madkv("remove", second.address, "--dir", root)
            assert done.returncode == 0 and "rows of revoked programs were deleted" in done.stderr, done
        after = table_of(root)
        assert (after.programs, len(after.machines)) == ({}, 1) and after.authority != before.authority


def test_revoked_rows_are_not_pruned_while_a_machine_cannot_void_its_invitations(tmp_path: Path) -> None:
    root, other, fourth = tmp_path / "first", tmp_path / "second", tmp_path / "fourth"
    with StoreProcess(root, "--secure"), StoreProcess(tmp_path / "third", *invitation(root)[2:]):
        with StoreProcess(other, *invitation(root)[2:]) as second, StoreProcess(fourth, *invitation(root)[2:]) as last:
            await_machines(root, 4)
            unused = invitation(other, "web", "--read-all")
            succeed("revoke", "web", "--dir", root)
            second.stop()
            assert "Start or remove it" in madkv_refusal(1, "access", "--prune", "--dir", root)
            fill(root, Row(revocations=1))
            # A full table does not block the removal itself.
            done = madkv("remove", last.address, "--dir", root, "--without-comparison")
            assert done.returncode == 0 and "no room for a new CA" in done.stderr, done
            assert "web" in table_of(root).revoked
        with StoreProcess(other):
            succeed("access", "--prune", "--dir", root)
            invitation(root, "web", "--read-all")
            assert "is void" in madkv_refusal(1, *unused, "--dir", tmp_path / "web")
