"""Loading of PEM files and verification of remote certificates, for the daemons and the Twisted client."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import attrs
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from OpenSSL import SSL, crypto
from service_identity.exceptions import CertificateError, VerificationError
from service_identity.hazmat import (
    DNS_ID,
    CertificatePattern,
    DNSPattern,
    IPAddress_ID,
    IPAddressPattern,
    verify_service_identity,
)
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.ssl import Certificate as TrustedCertificate
from twisted.internet.ssl import CertificateOptions, TLSVersion, trustRootFromCertificates

from madkv.errors import InvalidArgument
from madkv.model.addresses import ascii_host
from madkv.model.roles import holder, identities_among, name_of, role_mismatch
from madkv.rpc.alternative_names import DNS, IP, URI, alternative_names, texts
from madkv.tls import TLSFiles, certificate_error, read_pem

_HANDSHAKE_BYTES_MAX = 1 << 20
_REFUSALS = (ValueError, TypeError, UnsupportedAlgorithm, SSL.Error, crypto.Error)
"""The exceptions that `cryptography` and pyOpenSSL raise for unusable keys and certificates."""


@attrs.frozen
class ExpectedPeer:
    """The identity that the remote certificate must prove."""

    roles: frozenset[str]
    node: str = ""
    """The node that it must name, or empty for any node."""
    host: str = ""
    """The host that was dialled, or empty for an incoming connection."""

    def fault(self, alternatives: list[tuple[int, bytes]]) -> str:
        """Return why a CA-issued certificate with these alternative names is unacceptable, or "" if it is valid."""
        names = identities_among(texts(alternatives, URI))
        if fault := role_mismatch(names, self.roles):
            return fault
        if self.node and name_of(self.node) not in names:
            return f"its certificate belongs to {holder(names)}, not to {holder([name_of(self.node)])}"
        if self.host and not _covers(alternatives, ascii_host(self.host)):
            return f"the certificate of {holder(names)} is not valid for the address {self.host}"
        return ""


def _covers(alternatives: list[tuple[int, bytes]], host: str) -> bool:
    """Return whether a certificate is valid for a host name or IP address."""
    is_ip = isIPAddress(host) or isIPv6Address(host)
    if not is_ip and host.isdigit():  # for example a container id, which `service_identity` mistakes for an IP address
        return host in texts(alternatives, DNS)
    try:
        verify_service_identity(_patterns(alternatives), [IPAddress_ID(host) if is_ip else DNS_ID(host)], [])
    except VerificationError, CertificateError, ValueError:
        return False
    return True


def _patterns(alternatives: list[tuple[int, bytes]]) -> list[CertificatePattern]:
    """Return a certificate's host patterns. An invalid entry, such as the DNS name `*`, matches nothing."""
    found: list[CertificatePattern] = []
    for kind, name in alternatives:
        with suppress(CertificateError):
            if kind == DNS:
                found.append(DNSPattern.from_bytes(name))
            elif kind == IP:
                found.append(IPAddressPattern.from_bytes(name))
    return found


def read_context(
    files: TLSFiles, nodes: Sequence[str], links: Sequence[bytes] = ()
) -> tuple[SSL.Context, list[x509.Certificate]]:
    """Return the context for new connections, and the certificates whose expiry matters, the leaf first.

    `links` are the certificates of further trusted CAs, in DER.
    """
    authorities = [*dict.fromkeys((*_certificates("tls-ca", files.ca), *map(x509.load_der_x509_certificate, links)))]
    chain: list[Any] = _certificates("tls-cert", files.certificate)
    try:
        names = _names(chain[0])
    except ValueError:
        raise InvalidArgument(f"--tls-cert: the names in {files.certificate} cannot be read") from None
    needed = frozenset(map(name_of, nodes))
    if not needed <= names:
        raise InvalidArgument(f"--tls-cert: {files.certificate} belongs to {holder(names)}, not to {holder(needed)}")
    # Twisted's annotations use pyOpenSSL's own types here, which pyOpenSSL has deprecated.
    key: Any = _private_key(files.key)
    try:
        options = CertificateOptions(
            privateKey=key,
            certificate=chain[0],
            extraCertChain=chain[1:],
            trustRoot=trustRootFromCertificates(
                [TrustedCertificate(crypto.X509.from_cryptography(each)) for each in authorities]
            ),
            raiseMinimumTo=TLSVersion.TLSv1_3,
        )
        context = options.getContext()
    except _REFUSALS as error:
        why = reason_of(error)
        if "mismatch" in why:
            raise InvalidArgument(f"--tls-key: {files.key} does not match {files.certificate}") from None
        raise InvalidArgument(f"--tls-cert, --tls-key: OpenSSL refuses {files.certificate}: {why}") from None
    # Twisted's callback raises an exception unless the connection uses Twisted's own TLS transport.
    context.set_alpn_select_callback(lambda connection, offered: SSL.NO_OVERLAPPING_PROTOCOLS)
    store = context.get_cert_store()
    assert store is not None
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)  # trust an intermediate CA without its root
    return context, _accepted_chain(context, files) if nodes else chain


def _accepted_chain(context: SSL.Context, files: TLSFiles) -> list[x509.Certificate]:
    """Run an in-memory handshake with ourselves, and return the verified chain from the leaf to the CA.

    Raises InvalidArgument for a certificate or key that every other node would reject.
    """
    faults: list[int] = []

    def verify(connection: SSL.Connection, certificate: crypto.X509, code: int, depth: int, is_good: int) -> bool:
        faults.extend([] if is_good else [code])
        return bool(is_good)

    client, server = SSL.Connection(context, None), SSL.Connection(context, None)
    client.set_connect_state()
    client.set_verify(SSL.VERIFY_PEER, verify)
    server.set_accept_state()
    server.set_verify(SSL.VERIFY_NONE, verify)
    try:
        for one, other in ((client, server), (server, client), (client, server)):
            with suppress(SSL.WantReadError):
                one.do_handshake()
            other.bio_write(one.bio_read(_HANDSHAKE_BYTES_MAX))
        server.do_handshake()
    except SSL.Error as error:
        if faults:
            raise InvalidArgument(f"--tls-cert: {certificate_error(faults[0], files.certificate)}") from None
        why = f"{files.certificate} and its key cannot be used for TLS 1.3: {reason_of(error)}"
        raise InvalidArgument(f"--tls-cert: {why}") from None
    return [each.to_cryptography() for each in client.get_verified_chain() or ()]


def unverifying_context(files: TLSFiles) -> SSL.Context:
    """Return a context that presents our certificate, and accepts any. Raises InvalidArgument."""
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_3_VERSION)
    _certificates("tls-cert", files.certificate)  # These give better messages than OpenSSL, and bound the files' size.
    _private_key(files.key)
    try:
        context.use_certificate_file(files.certificate)
        context.use_privatekey_file(files.key)
    except SSL.Error as error:
        raise InvalidArgument(f"{files.certificate} and its key cannot be used: {reason_of(error)}") from None
    return context


def reason_of(error: BaseException) -> str:
    """Return a short reason why `cryptography` or OpenSSL rejected a key or certificate."""
    queue = error.args[0] if error.args else ""
    return str(queue[-1][2] if isinstance(queue, list) and queue else error).partition("\n")[0]


def _private_key(path: str) -> Any:
    text = read_pem("tls-key", path)
    try:
        return load_pem_private_key(text, None)
    except TypeError:
        raise InvalidArgument(f"--tls-key: {path} has a passphrase: use a key without one") from None
    except UnsupportedAlgorithm as error:
        raise InvalidArgument(f"--tls-key: {path} has an unsupported key type: {error}") from None
    except ValueError:
        raise InvalidArgument(f"--tls-key: {path} holds no private key in PEM format") from None


def _certificates(option: str, path: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(read_pem(option, path))
    except ValueError:
        raise InvalidArgument(f"--{option}: {path} holds no certificate in PEM format") from None


def _names(certificate: x509.Certificate) -> frozenset[str]:
    names = alternative_names(certificate.public_bytes(Encoding.DER))
    return identities_among(texts(names, URI))
