"""`madkv certificates`: creates a CA, and issues certificates for the nodes and clients of a cluster.

A certificate directory contains `ca.pem` and `ca.key`, and `NAME.pem` and `NAME.key` for each node, each client and one
operator. That of a single program has only `ca.pem`, `client.pem` and `client.key`. Files are never overwritten.
"""

import argparse
import datetime
import ipaddress
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from madkv.client.certificates import DIRECTORY_VARIABLE
from madkv.errors import MadKVError
from madkv.model.addresses import ascii_host, parse_address
from madkv.model.roles import CLIENT, OPERATOR, SCHEME, name_of
from madkv.model.topology import Topology, addresses
from madkv.storage.directory.directory import make_directory, sync_directory, write_durably
from madkv.storage.directory.mount_points import is_vacant, move_files, names_in
from madkv.storage.files import keep_checksums
from madkv.system.small_files import read_bytes
from madkv.system.sync import sync
from madkv.tls import CA_DAYS, DAYS, PROGRAM_DAYS, VARIABLES, TLSFiles

DIRECTORY = "tls"
"""The default name of a certificate directory, also inside a local cluster's directory."""
VARIABLE = "MADKV_TLS"
"""The environment variable that tells a checkout's recipes where the certificate directory is."""
CA = "ca"
DEFAULT_CLIENT = "client"
SOLO = "s0"
STORE = "m.0", "s0.0"
"""The nodes that `madkv start` runs. A standalone server's certificate is also valid for them."""
NAME_CHARACTERS_MAX = 50
COMMON_NAME_MAX = 64
"""The X.509 limit on the length of a common name."""
EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
FOREVER = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
"""RFC 5280's value for a certificate that does not expire."""
ONE_DAY = datetime.timedelta(days=1)
_CA_NAME = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "MadKV CA")])
_NO_INTERMEDIATES = x509.BasicConstraints(ca=True, path_length=0)

AuthorityKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey


class CertificatesError(MadKVError):
    """Certificates cannot be issued or used. The message is one line."""


class Authority:
    """A CA whose certificate and key are in a directory."""

    def __init__(self, directory: Path) -> None:
        """Load the CA. Raises CertificatesError if it is missing or unusable."""
        try:
            self.certificate = x509.load_pem_x509_certificate(read_bytes(directory / f"{CA}.pem"))
            key = load_pem_private_key(read_bytes(directory / f"{CA}.key"), None)
            extensions = self.certificate.extensions
        except (OSError, ValueError, TypeError) as error:
            raise CertificatesError(f"{directory} has no CA to use: {error}") from None
        if not isinstance(key, AuthorityKey):
            raise CertificatesError(f"{directory / CA}.key is not an EC, RSA or Ed25519 key")
        if key.public_key() != self.certificate.public_key():
            raise CertificatesError(f"{directory / CA}.key is not the key of {CA}.pem")
        self.key: AuthorityKey = key
        try:  # Other tools may compute the key identifier differently than `from_issuer_public_key`.
            known = extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
            self.key_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(known)
        except x509.ExtensionNotFound:
            self.key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())

    @classmethod
    def make(cls, directory: Path, days: int = CA_DAYS) -> "Authority":
        """Create a CA."""
        key = ec.generate_private_key(ec.SECP256R1())
        write(directory, CA, [authority_certificate(key, *_validity(days))], key)
        return cls(directory)

    def trust_anchor(self) -> x509.Certificate:
        """Return the certificate that holders of this CA's certificates should trust.

        After a store has replaced its CA, the previous CA has signed this one under the same name. By default, OpenSSL
        accepts only a chain that ends in a self-signed certificate, so this returns one for the same key. See
        `suits_as_anchor` for the other case.
        """
        own = self.certificate
        if suits_as_anchor(own):
            return own
        return authority_certificate(self.key, own.not_valid_before_utc, own.not_valid_after_utc, own.subject)

    def issue(
        self,
        directory: Path,
        file: str,
        uri: str,
        hosts: Iterable[str] = (),
        days: int = DAYS,
        is_node: bool = True,
        age_days: int = 1,
        also: Iterable[str] = (),
    ) -> None:
        """Generate a key and issue a certificate for it, writing `file`.key and `file`.pem.

        See `certify` for the other arguments.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self.certify(key.public_key(), [uri, *also], hosts, days, is_node=is_node, age_days=age_days)
        write(directory, file, [certificate], key)

    def certify(
        self,
        key: ec.EllipticCurvePublicKey,
        uris: Sequence[str],
        hosts: Iterable[str] = (),
        days: int = DAYS,
        *,
        is_node: bool = True,
        age_days: int = 1,
        since: datetime.datetime | None = None,
    ) -> x509.Certificate:
        """Issue a certificate for a public key.

        To tolerate clock skew, the certificate is backdated by `age_days`, or to `since`. It expires `days` from now,
        so a value below 1 yields an expired certificate.
        """
        uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if is_node:
            uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, uris[0].removeprefix(SCHEME)[:COMMON_NAME_MAX])])
        names = [*map(x509.UniformResourceIdentifier, uris), *map(_general_name, _with_aliases(hosts))]
        begins, ends = _validity(days, age_days)
        return (
            x509.CertificateBuilder(
                self.certificate.subject, subject, key, x509.random_serial_number(), since or begins, ends
            )
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage(signs=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(self.key_id, critical=False)
            .sign(self.key, _digest_for(self.key))
        )


def authority_certificate(
    key: AuthorityKey,
    begins: datetime.datetime,
    ends: datetime.datetime,
    name: x509.Name = _CA_NAME,
    serial: int | None = None,
    signer: Authority | None = None,
    path_length: int | None = None,
) -> x509.Certificate:
    """Return the certificate of a CA. By default it is self-signed, and its serial number is random."""
    builder = (
        x509.CertificateBuilder(name, name, key.public_key(), serial or x509.random_serial_number(), begins, ends)
        .add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_usage(signs=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    if signer is None:
        return builder.sign(key, _digest_for(key))
    # Only the key identifiers distinguish two CAs with the same name.
    return builder.add_extension(signer.key_id, critical=False).sign(signer.key, _digest_for(signer.key))


def suits_as_anchor(authority: x509.Certificate) -> bool:
    """Return whether programs should trust a CA's certificate as it is, rather than a new one for the same key.

    A store's first CA has a path length of 0 if it is derived from a secret, or was made by version 0.9.0 or earlier.
    Go counts the links to later CAs towards that, contrary to RFC 5280.
    """
    if authority.issuer != authority.subject:
        return True
    is_of_store = authority.subject == _CA_NAME and authority.not_valid_after_utc == FOREVER
    if is_of_store and _NO_INTERMEDIATES in (each.value for each in authority.extensions):
        return False
    return has_signed(authority, authority)


def has_signed(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return whether `issuer` has issued `certificate` directly."""
    with suppress(ValueError, TypeError, InvalidSignature):
        certificate.verify_directly_issued_by(issuer)
        return True
    return False


def _digest_for(key: AuthorityKey) -> hashes.SHA256 | None:
    return None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()


def _validity(days: int, age_days: int = 1) -> tuple[datetime.datetime, datetime.datetime]:
    now = datetime.datetime.now(datetime.UTC)
    return min(now - age_days * ONE_DAY, now + (days - 1) * ONE_DAY), now + days * ONE_DAY


def _usage(signs: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs,
        crl_sign=signs,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(ascii_host(host))


def _with_aliases(hosts: Iterable[str]) -> list[str]:
    """Return the hosts, expanding any loopback name to all three spellings."""
    loopback = ("127.0.0.1", "::1", "localhost")
    every = [each for host in hosts for each in (loopback if host in loopback else (host,))]
    return list(dict.fromkeys(every))


def write(directory: Path, file: str, certificates: Iterable[x509.Certificate], key: AuthorityKey) -> None:
    """Write a certificate chain, and its key with owner-only access. Raises CertificatesError if either file exists."""
    pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates)
    for name, data, mode in ((f"{file}.key", private_pem(key), 0o600), (f"{file}.pem", pem, 0o644)):
        path = directory / name
        try:
            written = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        except FileExistsError:
            raise CertificatesError(f"{path} exists already, and nothing is overwritten") from None
        with open(written, "wb") as opened:
            keep_checksums(path)
            opened.write(data)
            opened.flush()
            sync(written)
    sync_directory(directory)


def private_pem(key: AuthorityKey) -> bytes:
    """Serialise a private key as unencrypted PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def files(directory: Path, name: str) -> TLSFiles:
    """Return the TLS files of a node or client in a directory."""
    return TLSFiles(*(str(directory / each) for each in (f"{CA}.pem", f"{name}.pem", f"{name}.key")))


def words(files: TLSFiles) -> list[str]:
    """Return the command-line options for these TLS files."""
    return ["--tls-ca", files.ca, "--tls-cert", files.certificate, "--tls-key", files.key]


def options_of(directory: Path, name: str) -> list[str]:
    """Return the TLS command-line options of a node or client in a directory."""
    return words(files(directory, name))


def environment(directory: Path, name: str = OPERATOR) -> dict[str, str]:
    """Return the environment variables that point recipes to a directory, and clients to the certificate `name`."""
    these = files(directory.absolute(), name)
    paths = (these.ca, these.certificate, these.key)
    return {VARIABLE: str(directory.absolute()), **dict(zip(VARIABLES, paths, strict=True))}


def hosts_of(topology: Topology) -> dict[str, list[str]]:
    """Return the hosts of each node of a cluster."""
    hosts: dict[str, list[str]] = {}
    for node in topology.nodes():
        hosts[str(node)] = list(dict.fromkeys(parse_address(each)[0] for each in topology.addresses(node)))
    return hosts


def make(
    directory: Path,
    hosts: Mapping[str, Iterable[str]],
    clients: Iterable[str],
    days: int | None = None,
    ca: Path | None = None,
) -> None:
    """Create a directory with certificates for the given nodes and their hosts, the clients, and an `operator`.

    `ca` is the directory of an existing CA to use. Its certificate is copied, but its key is not. `days` replaces
    the default validity of each kind of certificate. Raises CertificatesError and OSError.
    """
    with _new_directory(directory, ca) as (staging, authority):
        for node, where in hosts.items():
            also = map(name_of, STORE) if [*hosts] == [SOLO] else ()
            authority.issue(staging, node, name_of(node), where, DAYS if days is None else days, also=also)
        for client in clients:
            _issue_to_program(authority, staging, client, client, days)
        authority.issue(
            staging, OPERATOR, f"{SCHEME}{OPERATOR}/{OPERATOR}", days=DAYS if days is None else days, is_node=False
        )


def make_for_program(directory: Path, name: str, days: int | None, ca: Path) -> None:
    """Like `make`, but only for one program, and with the file names that an invitation gives."""
    check_client_name(name)
    with _new_directory(directory, ca) as (staging, authority):
        _issue_to_program(authority, staging, DEFAULT_CLIENT, name, days)


def _issue_to_program(authority: Authority, directory: Path, file: str, name: str, days: int | None) -> None:
    authority.issue(
        directory, file, f"{SCHEME}{CLIENT}/{name}", days=PROGRAM_DAYS if days is None else days, is_node=False
    )


def expiry_date(directory: Path, file: str) -> datetime.date:
    """Return the day in UTC on which a certificate expires, or its CA if that is earlier. Raises OSError."""
    chain = [x509.load_pem_x509_certificate(read_bytes(directory / f"{each}.pem")) for each in (file, CA)]
    return min(each.not_valid_after_utc for each in chain).date()


def describe_program_certificate(directory: Path) -> str:
    """Tell the user where a program's new certificate is, and when it expires. Raises OSError."""
    return (
        f"the certificate is in {directory}; programs find it by {DIRECTORY_VARIABLE}={directory.absolute()}\n"
        f"it expires on {expiry_date(directory, DEFAULT_CLIENT)}"
    )


@contextmanager
def _new_directory(directory: Path, ca: Path | None) -> Iterator[tuple[Path, Authority]]:
    """Yield a staging directory that has `ca.pem`, and its CA. Afterwards, move its files to `directory`.

    An empty directory is filled instead of replaced, because it may be a mount point.
    """
    authority = None if ca is None else Authority(ca)
    taken = CertificatesError(f"{directory} exists already, and nothing is overwritten: choose another directory")
    if not is_vacant(directory):
        raise taken
    exists = directory.exists()
    make_directory(directory.parent)
    beside = directory if exists else directory.parent
    with tempfile.TemporaryDirectory(dir=beside, prefix=f".{directory.name}-") as scratch:
        whole_directory = Path(scratch) / DIRECTORY
        whole_directory.mkdir(mode=0o700)
        if authority is None:
            authority = Authority.make(whole_directory)
        else:
            write_durably(whole_directory / f"{CA}.pem", authority.trust_anchor().public_bytes(Encoding.PEM).decode())
        yield whole_directory, authority
        if not exists:
            whole_directory.rename(directory)
            sync_directory(directory.parent)
        elif names_in(directory) == [Path(scratch).name]:
            move_files(whole_directory, directory)
        else:  # Another command is filling it.
            raise taken


def clients_in(options: argparse.Namespace) -> list[str]:
    """Return the names in --clients."""
    return [each.strip() for each in options.clients.split(",") if each.strip()]


def issue_all(options: argparse.Namespace) -> str:
    """Issue the certificates of the nodes, the clients and an operator, and say so. Raises MadKVError and OSError."""
    hosts, clients = _hosts(options), clients_in(options)
    _check_clients(clients, taken=[CA, OPERATOR, *hosts])
    make(options.dir, hosts, clients, options.days, options.ca)
    advice = "" if options.ca else f"; keep {CA}.key secret"  # an existing CA's key is not copied
    dates = {each: expiry_date(options.dir, each) for each in (*hosts, *clients, OPERATOR)}
    lines = [f"certificates of {', '.join(dates)} are in {options.dir}{advice}"]
    for date in sorted(set(dates.values())):
        lines.append(f"expiry on {date}: {', '.join(each for each in dates if dates[each] == date)}")
    return "\n".join(lines)


def _hosts(options: argparse.Namespace) -> dict[str, list[str]]:
    """Return the nodes named by the options, with their hosts. Raises MadKVError."""
    if options.managers is None and options.servers is None:
        if not (hosts := [parse_address(each)[0] for each in addresses("server", options.server)]):
            raise CertificatesError("server: an address is needed")
        return {SOLO: hosts}
    managers, servers = options.managers or "", options.servers or ""
    if options.server_rf == "0":
        return hosts_of(Topology.project_2(managers, servers))
    manager_p2ps, server_p2ps = options.manager_p2ps or managers, options.server_p2ps or servers
    return hosts_of(Topology.project_3(managers, manager_p2ps, options.server_rf, servers, server_p2ps))


def check_client_name(name: str) -> None:
    """Raise CertificatesError unless this is a valid name for a client certificate."""
    if not (name.isascii() and name.isidentifier()) or len(name) > NAME_CHARACTERS_MAX:
        raise CertificatesError(
            f"{name[:NAME_CHARACTERS_MAX]!r} is not a name for a client: use up to {NAME_CHARACTERS_MAX} ASCII "
            "letters, digits and _"
        )


def _check_clients(names: Iterable[str], taken: list[str]) -> None:
    for name in names:
        check_client_name(name)
        if name in taken:
            raise CertificatesError(f"the name {name} is taken: give each client another one")
        taken.append(name)
