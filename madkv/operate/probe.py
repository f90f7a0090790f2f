"""`madkv probe`: asks one process's `--http` port whether it is ready or alive, for health checks without curl."""

import json
from contextlib import closing, suppress
from http.client import OK, HTTPConnection, HTTPException

from madkv.errors import InvalidArgument, shown
from madkv.model.addresses import Address, parse_address, show_address
from madkv.system.console import fail, say

TIMEOUT_SECONDS = 5.0
"""The timeout for connecting, and for each read. A gateway needs 2.5 s to report a store that does not answer."""
BODY_BYTES_MAX = 64 * 1024
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def probe(given: str, live: bool) -> int:
    """Run `madkv probe`. Every failure has exit status 1, because Docker reserves 2."""
    try:
        host, port = parse_address(f"127.0.0.1:{given}" if given.isdigit() else given)
    except InvalidArgument as error:
        return fail("probe", error, 1)
    address = _LOOPBACK_OF.get(host, host), port
    where, state = show_address(address), "alive" if live else "ready"
    try:
        status, body = _get(address, "/healthz" if live else "/readyz")
    except TimeoutError:
        return fail("probe", f"{where} has not answered for {TIMEOUT_SECONDS:g} s", 1)
    except HTTPException, ConnectionResetError:
        return fail("probe", f"{where} does not answer in HTTP: give the address of --http", 1)
    except OSError as error:
        return fail("probe", f"cannot connect to {where}: {error.strerror or error}; give the address of --http", 1)
    reasons = _reasons_in(body)
    if reasons is None:
        return fail("probe", f"{where} answers with status {status}, but is not the --http port of MadKV", 1)
    if status != OK:
        return fail("probe", f"{where} is not {state}: {'; '.join(reasons)}", 1)
    say(f"{where} is {state}")
    return 0


def _get(address: Address, path: str) -> tuple[int, bytes]:
    """Return the status and body of a response. Unlike `urllib`, `http.client` ignores proxies and redirects."""
    with closing(HTTPConnection(*address, timeout=TIMEOUT_SECONDS)) as connection:
        # A port on loopback rejects other names, and a machine's own host name often resolves to loopback.
        connection.request("GET", path, headers={"Host": "localhost"})
        with connection.getresponse() as response:
            return response.status, response.read(BODY_BYTES_MAX)


def _reasons_in(body: bytes) -> list[str] | None:
    """Return the reasons in a probe's response, made printable; None if it is some other response."""
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return [shown(reason.encode(), 300) for reason in json.loads(body)["reasons"]]
    return None
