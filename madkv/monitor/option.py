"""The daemons' `--http` option. Without it, a daemon loads none of the HTTP code."""

from importlib.util import find_spec

from madkv.errors import InvalidArgument
from madkv.model.addresses import Address, parse_address
from madkv.model.advice import missing_package
from madkv.system.local_addresses import is_local

LOOPBACK = "127.0.0.1"
NEEDED = "prometheus_client"
OPTION = [
    "http", None, None, "[ADDR:]PORT for metrics, probes and a status page; loopback only without ADDR.",
]  # fmt: skip


def parse_http(text: str) -> Address:
    """Parse the listen address. Raises InvalidArgument if it is malformed, or if prometheus-client is not installed."""
    address = parse_address(f"{LOOPBACK}:{text}" if text.isdigit() else text, port_min=0)
    if find_spec(NEEDED) is None:
        raise InvalidArgument(missing_package("prometheus-client", "http"))
    host, port = address
    if host == "::" and not is_local(host):  # It stands for all addresses, also on a kernel without IPv6.
        return "0.0.0.0", port
    return address
