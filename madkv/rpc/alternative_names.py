"""Parses the subject alternative names of a certificate individually. No I/O.

The parsers in `cryptography` and `ssl` reject the whole list if one name is malformed, such as a DNS name in Latin-1.
Here, a name that MadKV does not use cannot affect the others.
"""

from collections.abc import Iterator

DNS, URI, IP = 0x82, 0x86, 0x87
"""The ASN.1 tags of the name types that MadKV uses."""
_EXTENSIONS = 0xA3
_SUBJECT_ALTERNATIVE_NAME = bytes((0x55, 0x1D, 0x11))
"""The object identifier 2.5.29.17."""


def alternative_names(certificate: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and content of each name in a DER-encoded certificate. Raises ValueError."""
    ((_, whole),) = _elements(certificate)
    _, body = next(_elements(whole))
    found: list[bytes] = []
    for tag, part in _elements(body):
        if tag == _EXTENSIONS:
            ((_, extensions),) = _elements(part)
            for _, extension in _elements(extensions):
                (_, kind), *_, (_, value) = _elements(extension)
                if kind == _SUBJECT_ALTERNATIVE_NAME:
                    found.append(value)
    if not found:
        return []
    (value,) = found  # a certificate with a duplicate extension is invalid
    ((_, names),) = _elements(value)
    return list(_elements(names))


def texts(names: list[tuple[int, bytes]], tag: int) -> list[str]:
    """Return the names of one type, DNS or URI."""
    return [name.decode("ascii", "backslashreplace") for kind, name in names if kind == tag]


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each child of a DER element."""
    at = 0
    while at < len(data):
        tag, size, at = data[at], int.from_bytes(data[at + 1 : at + 2]), at + 2
        if size & 0x80:  # long form: the length occupies the following bytes
            end = at + (size & 0x7F)
            size, at = int.from_bytes(data[at:end]), end
        if at + size > len(data):
            raise ValueError("an element is longer than the one that contains it")
        yield tag, data[at : at + size]
        at += size
