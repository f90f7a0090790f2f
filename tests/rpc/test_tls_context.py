"""Certificates and keys from other CAs and tools: odd names, intermediate CAs, unusual keys and short validity."""

import datetime
import ssl
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtensionOID, NameOID
from OpenSSL import SSL

from madkv import cli
from madkv.client.io.cipher import names_of
from madkv.client.io.tls import ssl_context
from madkv.errors import InvalidArgument
from madkv.model.roles import name_of
from madkv.pki import authority as making
from madkv.pki.authority import files
from madkv.rpc.alternative_names import DNS, IP, URI, alternative_names
from madkv.rpc.tls import Credentials, ExpectedPeer
from madkv.tls import DAY_SECONDS, TLSFiles, due, span

LOOPBACK = "127.0.0.1"
S0 = "madkv://server/s0"
ONE_DAY = datetime.timedelta(days=1)


def named(kind: int, name: bytes) -> bytes:
    """Encode an alternative name, or a list of them, in DER."""
    size = len(name)
    return bytes((kind, size) if size < 128 else (kind, 0x81, size)) + name


GOOD = [named(URI, S0.encode()), named(IP, bytes((127, 0, 0, 1))), named(DNS, b"db.example")]
ODD = {
    "a URI with a port": named(URI, b"https://db.example:8080/"),
    "a URI with a star": named(URI, b"https://*.example/"),
    "a URI in Latin-1": named(URI, "https://b\u00f6se.example/".encode("latin-1")),
    "a DNS name in Latin-1": named(DNS, "b\u00f6se.example".encode("latin-1")),
    "an IP address as a DNS name": named(DNS, b"127.0.0.1"),
    "a star": named(DNS, b"*"),
    "an empty DNS name": named(DNS, b""),
    "five bytes as an IP address": named(IP, b"12345"),
    "an X.400 address": named(0xA3, b""),
    "an e-mail address": named(0x81, b"ops@db.example"),
}


class Authority:
    """A CA that signs whatever a test asks for, and writes its certificates to a directory like `tls::make`."""

    def __init__(
        self,
        directory: Path,
        above: "Authority | None" = None,
        days: int = 365,
        key: Any = None,
        key_id: bytes = b"",
    ) -> None:
        directory.mkdir()
        self.directory = directory
        self._key = key or ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, directory.name)])
        issuer = above or self
        builder = self._builder(self._key.public_key(), self._name, issuer._name, days)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        if key_id:
            builder = builder.add_extension(x509.SubjectKeyIdentifier(key_id), critical=False)
        is_ed25519 = isinstance(issuer._key, ed25519.Ed25519PrivateKey)
        self.certificate = builder.sign(issuer._key, None if is_ed25519 else hashes.SHA256())
        (directory / "ca.pem").write_bytes(self.certificate.public_bytes(Encoding.PEM))

    def issue(
        self,
        names: Iterable[bytes] = GOOD,
        key: Any = None,
        encryption: Any = None,
        chain: Iterable[x509.Certificate] = (),
    ) -> TLSFiles:
        key = key or ec.generate_private_key(ec.SECP256R1())
        whole = named(0x30, b"".join(names))
        builder = self._builder(key.public_key(), x509.Name([]), self._name, 365)
        builder = builder.add_extension(
            x509.UnrecognizedExtension(ExtensionOID.SUBJECT_ALTERNATIVE_NAME, whole), critical=True
        )
        certificate = builder.sign(self._key, hashes.SHA256())
        (self.directory / "s0.pem").write_bytes(
            b"".join(each.public_bytes(Encoding.PEM) for each in (certificate, *chain))
        )
        (self.directory / "s0.key").write_bytes(
            key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption or NoEncryption())
        )
        return files(self.directory, "s0")

    def _builder(self, key: Any, subject: x509.Name, issuer: x509.Name, days: int) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key)
        builder = builder.serial_number(x509.random_serial_number())
        return builder.not_valid_before(now - ONE_DAY).not_valid_after(now + days * ONE_DAY)


def der_of(path: str) -> bytes:
    return x509.load_pem_x509_certificate(Path(path).read_bytes()).public_bytes(Encoding.DER)


def names_seen(client: TLSFiles, server: Credentials, host: str = LOOPBACK) -> frozenset[str]:
    """Run an in-memory handshake, and return the names that a standard-library client sees in the server's
    certificate.
    """
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    mine = ssl_context(client).wrap_bio(incoming, outgoing, server_hostname=host)
    theirs = SSL.Connection(server.context, None)
    theirs.set_accept_state()
    theirs.set_verify(SSL.VERIFY_NONE)
    with pytest.raises(ssl.SSLWantReadError):
        mine.do_handshake()
    theirs.bio_write(outgoing.read())
    with pytest.raises(SSL.WantReadError):
        theirs.do_handshake()
    incoming.write(theirs.bio_read(1 << 16))
    mine.do_handshake()
    return names_of(mine)


@pytest.fixture
def root(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "root")


# --- Names ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
def test_an_odd_name_does_not_invalidate_the_others(root: Authority, odd: bytes) -> None:
    mine = root.issue([odd, *GOOD, odd])
    server = Credentials(mine, "s0")
    assert names_seen(mine, server) == {S0}
    names = alternative_names(der_of(mine.certificate))
    for host in (LOOPBACK, "db.example"):
        assert ExpectedPeer(frozenset(["server"]), "s0", host).fault(names) == ""
    for host in ("127.0.0.2", "other.example"):
        assert ExpectedPeer(frozenset(["server"]), "s0", host).fault(names) == (
            f"the certificate of server s0 is not valid for the address {host}"
        )


def test_a_truncated_certificate_raises_value_error(root: Authority) -> None:
    whole = der_of(root.issue().certificate)
    assert len(alternative_names(whole)) == len(GOOD)
    assert alternative_names(root.certificate.public_bytes(Encoding.DER)) == []
    for size in (0, 1, 2, 100, len(whole) - 1):
        with pytest.raises(ValueError, match=r"."):
            alternative_names(whole[:size])


# --- CAs --------------------------------------------------------------------------------------------------------------


def test_an_intermediate_ca_is_trusted_without_its_root(root: Authority, tmp_path: Path) -> None:
    """Other certificates under the same root are not trusted."""
    mine = Authority(tmp_path / "mine", above=root).issue()
    assert names_seen(mine, Credentials(mine, "s0")) == {S0}
    other = Authority(tmp_path / "other", above=root).issue()
    with pytest.raises(InvalidArgument, match=r"^--tls-cert: .*s0\.pem was not issued by the CA that is trusted here$"):
        Credentials(TLSFiles(mine.ca, other.certificate, other.key), "s0")


def test_expiry_is_the_earliest_in_the_chain(root: Authority, tmp_path: Path) -> None:
    between = Authority(tmp_path / "between", above=root, days=5)
    mine = between.issue(chain=[between.certificate])
    credentials = Credentials(TLSFiles(str(root.directory / "ca.pem"), mine.certificate, mine.key), "s0")
    assert credentials.facts()["certificate_days"] == 4
    assert credentials.expires == between.certificate.not_valid_after_utc.timestamp()


@pytest.mark.parametrize("key", [ec.generate_private_key(ec.SECP256R1()), rsa.generate_private_key(65537, 2048),
                                 ed25519.Ed25519PrivateKey.generate()])  # fmt: skip
def test_a_third_party_ca_can_issue_certificates(tmp_path: Path, key: Any) -> None:
    """The CA's key may be of another type, and its key identifier need not be the usual hash."""
    theirs = Authority(tmp_path / "theirs", key=key, key_id=b"not a hash")
    (theirs.directory / "ca.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    making.make(tmp_path / "tls", {"s0": [LOOPBACK]}, [], ca=theirs.directory)
    mine = files(tmp_path / "tls", "s0")
    assert names_seen(mine, Credentials(mine, "s0")) == {S0, *map(name_of, making.STORE)}


def test_a_ca_with_a_mismatched_key_is_rejected(tmp_path: Path) -> None:
    for name in ("one", "other"):
        making.make(tmp_path / name, {}, [])
    (tmp_path / "one" / "ca.key").write_bytes((tmp_path / "other" / "ca.key").read_bytes())
    with pytest.raises(making.CertificatesError, match=r"one/ca\.key is not the key of ca\.pem$"):
        making.Authority(tmp_path / "one")


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (
            ["--clients", "j\u00f6rg"],
            "'j\u00f6rg' is not a name for a client: use up to 50 ASCII letters, digits and _",
        ),
        (["--server", ""], "server: an address is needed"),
    ],
)
def test_invalid_certificate_options_are_rejected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: list[str], why: str
) -> None:
    assert cli.main(["certificates", "--dir", str(tmp_path / "tls"), *words]) == 1
    assert capsys.readouterr().err == f"madkv certificates: {why}\n"


# --- Keys -------------------------------------------------------------------------------------------------------------


def test_unusable_keys_give_one_line_errors(root: Authority) -> None:
    unsupported = root.issue()
    key = Path(unsupported.key)
    lines = key.read_text().splitlines()
    # Change the last byte of the curve's object identifier, from prime256v1 to prime239v1.
    der = bytearray(ssl.PEM_cert_to_DER_cert("\n".join(lines).replace("PRIVATE KEY", "CERTIFICATE")))
    at = der.index(bytes.fromhex("2a8648ce3d030107")) + 7
    der[at] = 4
    key.write_text(ssl.DER_cert_to_PEM_cert(bytes(der)).replace("CERTIFICATE", "PRIVATE KEY"))
    with pytest.raises(InvalidArgument, match=r"^--tls-key: .*s0\.key has an unsupported key type: Curve .*$"):
        Credentials(unsupported, "s0")
    with pytest.raises(InvalidArgument, match=r"^--tls-cert, --tls-key: OpenSSL cannot use them.*$"):
        ssl_context(unsupported)
    key.write_text("a key\n")
    with pytest.raises(InvalidArgument, match=r"^--tls-key: .*s0\.key holds no private key in PEM format$"):
        Credentials(unsupported, "s0")
    with pytest.raises(InvalidArgument, match=r"^--tls-key: .*s0\.key has a passphrase: use a key without one$"):
        Credentials(root.issue(encryption=BestAvailableEncryption(b"secret")), "s0")
    for odd, why in (
        (ec.generate_private_key(ec.SECP256K1()), "and its key cannot be used for TLS 1.3: "),
        (rsa.generate_private_key(65537, 1024), ""),
    ):
        with pytest.raises(InvalidArgument, match=rf"^--tls-cert.*s0\.pem.*{why}.*$") as refused:
            Credentials(root.issue(key=odd), "s0")
        assert "\n" not in str(refused.value)


def test_ed25519_and_rsa_keys_work(root: Authority) -> None:
    for key in (ed25519.Ed25519PrivateKey.generate(), rsa.generate_private_key(65537, 2048)):
        mine = root.issue(key=key)
        assert names_seen(mine, Credentials(mine, "s0")) == {S0}


# --- Expiry -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("life", "warned"), [(1, 0.1), (90, 9), (365, 30), (3650, 30)])
def test_the_expiry_warning_starts_late_in_the_validity_period(life: int, warned: float) -> None:
    """Certificates are usually renewed at two thirds of their validity, so a warning means that renewal failed."""
    begins, expires = 1000.0, 1000.0 + life * DAY_SECONDS
    assert expires - due(begins, expires) == pytest.approx(min(warned, life / 10) * DAY_SECONDS)


def test_status_reports_when_renewal_is_due(tmp_path: Path) -> None:
    making.make(tmp_path / "tls", {}, [])
    authority = making.Authority(tmp_path / "tls")
    for file, days, age_days, is_due in (("young", 20, 1, False), ("old", 20, 345, True)):
        authority.issue(tmp_path / "tls", file, S0, [LOOPBACK], days, age_days=age_days)
        facts = Credentials(files(tmp_path / "tls", file), "s0").facts()
        assert facts["certificate_due"] == is_due
        assert facts["certificate_days"] == 19
        assert 0 <= 20 * DAY_SECONDS - facts["certificate_seconds"] < 100


def test_durations_are_human_readable() -> None:
    assert [span(seconds) for seconds in (19 * DAY_SECONDS + 5, 2 * DAY_SECONDS, DAY_SECONDS, 7199, 59)] == [
        "19 days",
        "2 days",
        "24 hours",
        "119 min",
        "0 min",
    ]
