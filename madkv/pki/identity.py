"""Reads the holder and the key of a certificate file, as the rights table knows them."""

from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from madkv.errors import InvalidArgument
from madkv.model.rights import Identity, key_hash
from madkv.model.roles import identities_among
from madkv.tls import read_pem


def identity_in(path: Path) -> Identity:
    """Return the names and key of the first certificate in a PEM file, without verifying it. Raises InvalidArgument."""
    try:
        certificate = x509.load_pem_x509_certificate(read_pem("cert", str(path)))
        key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    except ValueError:
        raise InvalidArgument(f"--cert: {path} is not a certificate in PEM format") from None
    names = [each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
    uris = [uri for each in names for uri in each.get_values_for_type(x509.UniformResourceIdentifier)]
    return Identity(identities_among(uris), key_hash(key))
