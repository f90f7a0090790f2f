"""Parses and formats network addresses of the form HOST:PORT. No I/O.

`urlsplit` would slow down the line client's start, change the case of hosts, and accept user names and paths.
"""

from collections.abc import Mapping

from madkv.errors import InvalidArgument
from madkv.limits import HOST_CHARACTERS_MAX

Address = tuple[str, int]
"""Host name or IP address, and TCP port."""
PORT_MAX = 65_535
WILDCARDS = ("0.0.0.0", "::")
"""Wildcard hosts, which bind all interfaces."""
DEFAULT_PORT = 3777
DEFAULT_ADDRESS = f"127.0.0.1:{DEFAULT_PORT}"
ADDRESS_VARIABLE = "MADKV_ADDRESS"
"""The environment variable with the store's address, or several separated by commas. Empty counts as unset."""


def parse_address(text: str, *, port_min: int = 1) -> Address:
    """Parse `host:port` or `[ipv6]:port`.

    Raises InvalidArgument with a message that shows the expected form.
    """
    host, colon, port = text.strip().rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    is_number = port.isascii() and port.isdigit() and len(port) <= 5
    if not (colon and _is_host(host) and is_number and port_min <= int(port) <= PORT_MAX):
        shown = text if len(text) <= HOST_CHARACTERS_MAX else f"{text[:40]}…"
        example = "[::1]:3777" if "::" in text else DEFAULT_ADDRESS
        raise InvalidArgument(f"{shown!r} is not an address; write HOST:PORT, such as {example}")
    return host, int(port)


def parse_addresses(text: str) -> list[Address]:
    """Parse a comma-separated list of addresses. Spaces and a trailing comma are allowed.

    Raises InvalidArgument if an address is malformed or duplicated.
    """
    parts = text.split(",")
    if len(parts) > 1 and not parts[-1].strip():
        parts.pop()
    addresses = [parse_address(part) for part in parts]
    seen: set[Address] = set()
    for address in addresses:
        if address in seen:
            raise InvalidArgument(f"{show_address(address)} is listed twice")
        seen.add(address)
    return addresses


def parse_store_addresses(text: str) -> list[Address]:
    """Parse the addresses of a store to connect to, in the syntax of `as_address_list`. Raises InvalidArgument."""
    return parse_addresses(as_address_list(text))


def as_address_list(text: str) -> str:
    """Rewrite a store's addresses, as a user gives them to any command, client or backend, to HOST:PORT,HOST:PORT.

    Each is `[madkv://]HOST[:PORT][/]`, and commas or semicolons separate them. The default port is the same for
    machines, servers and managers. Malformed addresses are left for `parse_addresses` to report.
    """
    parts = text.replace(";", ",").split(",")
    return ",".join(_with_default_port(part.strip().removeprefix("madkv://").removesuffix("/")) for part in parts)


def _with_default_port(text: str) -> str:
    """Add the default port to a lone host. A lone number is more likely a port, and stays invalid."""
    is_host = (_is_host(text) and not {":", "/"} & set(text) and not text.isdigit()) or text.endswith("]")
    return f"{text}:{DEFAULT_PORT}" if is_host else text


def parse_nodes(text: str) -> dict[str, Address]:
    """Parse a comma-separated list of NODE=HOST:PORT. Raises InvalidArgument."""
    words = [each.partition("=") for each in text.split(",")]
    return {name.strip(): parse_address(where) for name, _, where in words}


def show_nodes(addresses: Mapping[str, Address]) -> str:
    """Format node addresses; the inverse of `parse_nodes`."""
    return ",".join(f"{name}={show_address(address)}" for name, address in addresses.items())


def _is_host(text: str) -> bool:
    """Return whether this is a syntactically valid host name or IP address.

    Without this check, a name that cannot be encoded would fail later, with an error that does not mention the name.
    """
    if len(text) > HOST_CHARACTERS_MAX:
        return False  # Python's IDNA codec is quadratic: it takes minutes on the longest label that fits in a box
    if text.isascii():  # validated by hand, because importing the codec would dominate a client's start-up time
        if not all(0 < len(label) < 64 for label in text.removesuffix(".").split(".")):
            return False
    else:
        try:
            text.encode("idna")
        except UnicodeError:
            return False
    return bool(text) and text.isprintable() and not set(" ,[]").intersection(text)


def show_address(address: Address) -> str:
    """Format an address; the inverse of `parse_address`."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def ascii_host(host: str) -> str:
    """Return a host as certificates spell it: in ASCII, and without the final dot of an absolute name."""
    return (host if host.isascii() else host.encode("idna").decode()).removesuffix(".")


def is_loopback(host: str) -> bool:
    """Return whether this host is reachable only from the same machine. The only such name is `localhost`."""
    from ipaddress import ip_address  # Clients start faster without it.

    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False
