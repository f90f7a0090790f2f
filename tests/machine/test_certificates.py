"""A machine's self-issued certificates: host names, incorrect clocks, and deriving the CA from a shared secret."""

import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from madkv.errors import Rejected
from madkv.model.roles import NODES, name_of
from madkv.pki.authority import FOREVER, authority_certificate, write
from madkv.pki.machine_certificates import MachineCertificates, derive_authority, hosts_of, make_authority
from madkv.rpc.alternative_names import alternative_names
from madkv.rpc.tls import Credentials
from madkv.rpc.tls_context import ExpectedPeer
from madkv.system import local_addresses
from madkv.tls import check_joining


def chain_of(own: MachineCertificates) -> list[x509.Certificate]:
    own.certify(["m.0"])
    Credentials(own.files, "m.0")  # verifies the chain in a handshake
    return x509.load_pem_x509_certificates(Path(own.files.certificate).read_bytes())


@pytest.mark.parametrize("host", ["123456789012", "kv0.example.", "k" * 60 + ".net", "büro", "kv_0", "::1"])
def test_a_certificate_is_valid_for_an_unusual_host_name(tmp_path: Path, host: str) -> None:
    make_authority(tmp_path)
    names = alternative_names(chain_of(MachineCertificates(tmp_path, [host]))[0].public_bytes(Encoding.DER))
    assert ExpectedPeer(frozenset(NODES), "m.0", host).fault(names) == ""
    for other in ("123456789013", "kv1.example.", "bäro"):
        assert "is not valid for the address" in ExpectedPeer(frozenset(NODES), "m.0", other).fault(names)


@pytest.mark.parametrize("name", ["k" * 64, "büro", "kv0", "a..b"])
def test_any_own_host_name_can_be_certified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: name)
    make_authority(tmp_path)
    hosts = hosts_of("127.0.0.1", "", ["service"])
    assert "service" in hosts and (name in hosts) == (name == "kv0")
    chain_of(MachineCertificates(tmp_path, hosts))


@pytest.mark.parametrize(("found", "host"), [("192.0.2.1", "kv0"), ("127.0.1.1", "192.0.2.2")])
def test_a_wildcard_is_never_advertised(monkeypatch: pytest.MonkeyPatch, found: str, host: str) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "kv0")
    monkeypatch.setattr(local_addresses, "resolve", lambda name: [found])
    monkeypatch.setattr(local_addresses, "is_local", lambda ip: True)
    monkeypatch.setattr(local_addresses, "interface_addresses", lambda: ["192.0.2.2"])
    assert local_addresses.advertised(("0.0.0.0", 1)) == local_addresses.advertised(("::", 1)) == (host, 1)


def test_certificates_stay_valid_when_the_clock_is_set_back(tmp_path: Path) -> None:
    make_authority(tmp_path)
    assert [each.not_valid_before_utc.year for each in chain_of(MachineCertificates(tmp_path))] == [1970, 1970]


def test_a_ca_that_the_release_dated_in_the_future_is_reissued(tmp_path: Path) -> None:
    key, future = ec.generate_private_key(ec.SECP256R1()), datetime.datetime(3000, 1, 1, tzinfo=datetime.UTC)
    write(tmp_path, "ca", [authority_certificate(key, future, FOREVER)], key)
    assert chain_of(MachineCertificates(tmp_path))[1].public_key() == key.public_key()


@pytest.mark.gate
def test_machines_derive_the_same_ca_from_the_same_secret_only(tmp_path: Path) -> None:
    make_authority(tmp_path, "one")
    derive_authority.cache_clear()
    assert chain_of(MachineCertificates(tmp_path))[1] == derive_authority("one")[0]
    assert derive_authority("two")[0].public_key() != derive_authority("one")[0].public_key()


@pytest.mark.parametrize("nodes", [[], ["m"], ["m", "m.2"], ["m.1", "s0.1"]])
def test_an_operators_certificate_admits_a_machine_unless_it_names_another_number(nodes: list[str]) -> None:
    operator = frozenset({"madkv://operator/kv"})
    check_joining(operator.union(map(name_of, nodes)), "m.1")
    with pytest.raises(Rejected, match=r"would have the nodes m\.1"):
        check_joining(operator.union(map(name_of, ["m.2", "s0.2"])), "m.1")
