"""The options for TLS, the names and lifetimes of certificates, and the messages about refused ones.

A certificate names its holder by a URI among its subject alternative names: `madkv://server/s0.1`,
`madkv://manager/m.0`, `madkv://client/NAME` or `madkv://operator/NAME`. This package calls these its *names*. A node's
certificate also has the node's addresses, as IP addresses and DNS names. docs/tls.md says which side checks what.
"""

from collections.abc import Iterable, Mapping

from madkv.errors import InvalidArgument, Rejected, TLSError
from madkv.limits import CERTIFICATE_DAYS_MIN, CERTIFICATE_FRACTION_MIN
from madkv.os_errors import reason

OPTIONS = ("tls-ca", "tls-cert", "tls-key")
VARIABLES = ("MADKV_TLS_CA", "MADKV_TLS_CERT", "MADKV_TLS_KEY")
SCHEME = "madkv://"
CLIENT, OPERATOR, MANAGER, SERVER = "client", "operator", "manager", "server"
NODES = (MANAGER, SERVER)
ROLES = (CLIENT, OPERATOR, *NODES)
DAYS, CA_DAYS = 365, 3650
"""The default validity of the certificates and of the CA that `madkv certificates` issues."""
DAY_SECONDS = 86_400
NO_TLS = "it closed the connection instead of answering in TLS, which it may not speak"

_VERIFY_ERRORS = {
    7: "has an invalid signature",
    9: "is not valid yet",
    10: "has expired",
    **dict.fromkeys((2, 18, 19, 20, 21), "was not issued by the CA that is trusted here"),
    **dict.fromkeys((24, 25, 32, 37, 79), "was issued by a certificate that may not issue it"),
    26: "is not for this use: it may be a client's instead of a node's",
    **dict.fromkeys((47, 48), "has a name that the CA may not certify"),
    62: "is not for the address at which it was reached",
    64: "is not for the address at which it was reached",
    **dict.fromkeys((66, 67), "has a key that is too short, or was issued with one"),
    68: "was signed with a hash that is too weak",
}
"""What is wrong with a certificate, by the numbers of OpenSSL's X509_V_ERR_ constants."""
_ALERTS = {
    "certificate required": "it requires a certificate, and got none",
    "certificate expired": "it refuses this side's certificate, which has expired",
    "unknown ca": "it refuses this side's certificate, which was not issued by the CA that is trusted there",
    **dict.fromkeys(
        # pyOpenSSL sends the second one if the chain is good but the certificate is not the expected one.
        ("certificate unknown", "internal error"),
        "it refuses this side's certificate: its role, node or address is not allowed there",
    ),
    "unsupported certificate": "it refuses this side's certificate, which is not for this use",
    "bad certificate": "it refuses this side's certificate, which is not valid there",
    "protocol version": "it supports no version of TLS that this side accepts",
}
"""The alerts with which the other side refuses a connection."""
_NOT_TLS = ("wrong version number", "http request", "packet length too long", "record layer failure")


class TLSFiles:
    """The paths of three PEM files: the trusted CA, a certificate, and its key."""

    __slots__ = ("ca", "certificate", "key")

    def __init__(self, ca: str, certificate: str, key: str) -> None:
        self.ca = ca
        self.certificate = certificate
        self.key = key


def tls_files(
    ca: str | None, certificate: str | None, key: str | None, environment: Mapping[str, str]
) -> TLSFiles | None:
    """Return the files from the options or else from environment variables; None, which means no TLS, without any.

    Raises InvalidArgument if only one or two are given.
    """
    paths = [
        given or environment.get(variable) for given, variable in zip((ca, certificate, key), VARIABLES, strict=True)
    ]
    if not any(paths):
        return None
    missing = [
        f"--{option} or ${variable} is missing"
        for option, variable, path in zip(OPTIONS, VARIABLES, paths, strict=True)
        if not path
    ]
    if missing:
        raise InvalidArgument(f"--tls-ca, --tls-cert and --tls-key go together: {' and '.join(missing)}")
    return TLSFiles(*(path or "" for path in paths))


def read_pem(option: str, path: str) -> bytes:
    """Return the text of a PEM file. Raises InvalidArgument if it cannot be read or is cut short."""
    try:
        with open(path, "rb") as file:
            text = file.read()
    except OSError as error:
        hint = "; docs/tls.md says how to make certificates" if isinstance(error, FileNotFoundError) else ""
        raise InvalidArgument(f"--{option}: {path}: {reason(error, path)}{hint}") from None
    # Parsers silently skip an unfinished block.
    if text.count(b"-----BEGIN ") != sum(b"-----" in rest for rest in text.split(b"-----END ")[1:]):
        raise InvalidArgument(f"--{option}: {path} is cut short")
    return text


# --- Names ------------------------------------------------------------------------------------------------------------


def name_of(node: str) -> str:
    """Return the name in the certificate of a node, such as `m.0` or `s0.1`."""
    return f"{SCHEME}{MANAGER if node.startswith('m') else SERVER}/{node}"


def names_among(uris: Iterable[str]) -> frozenset[str]:
    """Return those of a certificate's URIs that are names."""
    return frozenset(uri for uri in uris if uri.startswith(SCHEME))


def roles_of(names: Iterable[str]) -> frozenset[str]:
    """Return the roles in these names."""
    return frozenset(name.removeprefix(SCHEME).partition("/")[0] for name in names)


def holder(names: Iterable[str]) -> str:
    """Return the names in a certificate as text, such as `server s0.1`."""
    return (
        " and ".join(sorted(name.removeprefix(SCHEME).replace("/", " ", 1) for name in names))
        or "a holder without a madkv:// name"
    )


def role_fault(names: Iterable[str], roles: Iterable[str]) -> str:
    """Return what is wrong with a certificate that has none of these roles; empty if it has one."""
    if not roles_of(names).isdisjoint(roles):
        return ""
    return f"its certificate is of {holder(names)}, but one of a {' or '.join(sorted(roles))} is needed here"


def check_claim(names: frozenset[str] | None, *nodes: str) -> None:
    """Raise Rejected unless the certificate has the name of the node that the other side claims to be.

    `nodes` are the possible names of that node. `names` are None on a connection without TLS, which has no certificate.
    """
    if names is not None and names.isdisjoint(map(name_of, nodes)):
        raise Rejected(f"{nodes[0]} shows a certificate of {holder(names)}")


def check_operator(names: frozenset[str] | None, command: str) -> None:
    """Raise Rejected unless the certificate is an operator's, which this command needs.

    `names` are None without TLS. Then every client may use the command.
    """
    if names is not None and OPERATOR not in roles_of(names):
        raise Rejected(f"{command} is for operators: the certificate is of {holder(names)}; see docs/tls.md")


def check_joining(names: frozenset[str] | None, manager: str) -> None:
    """Raise Rejected unless a machine may join with this certificate: an operator's, or that of its own `manager`."""
    if names is not None and OPERATOR not in roles_of(names) and name_of(manager) not in names:
        raise Rejected(
            f"this machine would have the nodes {manager}, s0{manager[1:]} and so on, but its certificate is of "
            f"{holder(names)}; see docs/tls.md"
        )


def check_hello(names: frozenset[str] | None, hello: Mapping[bytes, bytes]) -> None:
    """Raise TLSError unless the certificate has the name and the role with which the node answered Hello."""
    node = hello.get(b"node", b"").decode("ascii", "backslashreplace")
    try:
        check_claim(names, node)
    except Rejected as error:
        raise TLSError(str(error)) from None
    if names is not None and hello.get(b"role") == b"manager" and MANAGER not in roles_of([name_of(node)]):
        raise TLSError(f"{node} shows a certificate of {holder(names)}, but claims to be a manager")


# --- Time -----------------------------------------------------------------------------------------------------------


def due(begins: float, expires: float) -> float:
    """Return the time from which a certificate should be replaced. All times are in seconds since 1970.

    That is the last tenth of its lifetime, but at most 30 days. So a certificate of 24 hours causes no warning if a
    service renews it after 16 hours, for example.
    """
    return expires - min(CERTIFICATE_DAYS_MIN * DAY_SECONDS, (expires - begins) * CERTIFICATE_FRACTION_MIN)


def span(seconds: int) -> str:
    """Return the time for which a certificate is still valid as text, such as `19 days`."""
    for unit, length in (("days", DAY_SECONDS), ("hours", 3600)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds // 60} min"


# --- Refusals ---------------------------------------------------------------------------------------------------------


def certificate_fault(code: int, whose: str = "its certificate") -> str:
    """Return what is wrong with a certificate that OpenSSL refused with this number."""
    return f"{whose} {_VERIFY_ERRORS.get(code, f'is refused by OpenSSL with X509 error {code}')}"


def explain(reason: str) -> str:
    """Return OpenSSL's reason for a failed connection as a line for the operator of this side."""
    reason = reason.lower().replace("_", " ")
    _, alert, said = reason.partition(" alert ")
    if alert:
        said = said.partition(" (")[0]
        return _ALERTS.get(said, f"it ended the connection with TLS's alert {said!r}")
    if "did not return a certificate" in reason:
        return "it has shown no certificate"
    if any(each in reason for each in _NOT_TLS):
        return "it does not speak TLS"
    if "eof" in reason:
        return NO_TLS
    return f"TLS failed: {reason}"
