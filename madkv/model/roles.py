"""The names and roles of certificate holders. No I/O.

A certificate identifies its holder by a URI among its subject alternative names: `madkv://server/s0.1`,
`madkv://manager/m.0`, `madkv://client/NAME` or `madkv://operator/NAME`. The code calls these URIs the certificate's
*names*. A node's certificate also lists its IP addresses and DNS names.
"""

from collections.abc import Iterable

SCHEME = "madkv://"
CLIENT, OPERATOR, MANAGER, SERVER = "client", "operator", "manager", "server"
NODES = (MANAGER, SERVER)
ROLES = (CLIENT, OPERATOR, *NODES)


def name_of(node: str) -> str:
    """Return the name in the certificate of a node, such as `m.0` or `s0.1`."""
    return f"{SCHEME}{MANAGER if node.startswith('m') else SERVER}/{node}"


def identities_among(uris: Iterable[str]) -> frozenset[str]:
    """Return the `madkv://` names among a certificate's URIs."""
    return frozenset(uri for uri in uris if uri.startswith(SCHEME))


def roles_of(names: Iterable[str]) -> frozenset[str]:
    """Return the roles in these names."""
    return frozenset(name.removeprefix(SCHEME).partition("/")[0] for name in names)


def holder(names: Iterable[str]) -> str:
    """Format a certificate's names, such as `server s0.1`."""
    return (
        " and ".join(sorted(name.removeprefix(SCHEME).replace("/", " ", 1) for name in names))
        or "a holder without a madkv:// name"
    )


def role_mismatch(names: Iterable[str], roles: Iterable[str]) -> str:
    """Return an error message if the certificate has none of these roles, and an empty string otherwise."""
    if not roles_of(names).isdisjoint(roles):
        return ""
    return f"its certificate belongs to {holder(names)}, but a {' or '.join(sorted(roles))} certificate is needed"
