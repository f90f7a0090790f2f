"""The client, the key names and the TTLs of the backends.

TTLs run on group time, which stops while a partition has no leader. So the backends expire their data by wall-clock
deadlines of their own, and use TTLs only to free the space.
"""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from importlib import import_module
from urllib.parse import quote

from madkv import BlockingClient, TLSFiles
from madkv.limits import EXPIRY_SECONDS_MAX, KEY_BYTES_MAX
from madkv.model.advice import missing_package

TIMEOUT_SECONDS = 10.0
"""The default timeout of a call: much longer than a leader election, and shorter than gunicorn's worker timeout."""

SUPPORTED = {"celery": "celery>=5.5,<6", "django": "Django>=5.2,<7", "limits": "limits>=4.1,<6"}
"""The requirement of each extra, as in setup.py. MadKV's own metadata can be stale in an editable installation."""

_clients: dict[object, BlockingClient] = {}


@contextmanager
def needs_extra(extra: str, package: str) -> Iterator[None]:
    """Wrap a backend's imports of its framework, so that a failure names the extra that installs it.

    The extra has the name of the framework's module. Raises ImportError if the framework is older than SUPPORTED, which
    pip does not notice if MadKV was installed without the extra. A newer or unknown version is accepted.
    """
    try:
        installed = str(getattr(import_module(extra), "__version__", ""))
        release = _major_and_minor(installed)
        if release and release < _major_and_minor(SUPPORTED[extra]):
            raise ImportError(
                f"madkv.contrib.{extra}: {package} {installed} is too old: run `pip install '{SUPPORTED[extra]}'`"
            )
        yield
    except ModuleNotFoundError as error:
        message = f"madkv.contrib.{extra}: {missing_package(package, extra)}"
        raise ModuleNotFoundError(message, name=error.name) from error


def _major_and_minor(text: str) -> tuple[int, ...]:
    """Return the first two numbers of the first version in a text, or () if it has none."""
    found = re.search(r"(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()


def shared_client(address: str, timeout: float | None = TIMEOUT_SECONDS, tls: TLSFiles | None = None) -> BlockingClient:
    """Return this process's client with these settings. Raises InvalidArgument, also if the address is empty.

    Django creates a backend per thread, or per request under ASGI. A client for each would open a connection and a
    session every time, and forget the addresses that it has discovered.
    """
    settings = address, timeout, tls and (tls.ca, tls.certificate, tls.key)
    if settings not in _clients:  # if threads race, `setdefault` drops all clients but one, before they connect
        _clients.setdefault(settings, BlockingClient(address or None, timeout=timeout, tls=tls))
    return _clients[settings]


class Namespace:
    """The keys of one backend, which start with `FRAMEWORK/NAME/`."""

    def __init__(self, framework: str, name: object) -> None:
        text = name if isinstance(name, bytes) else str(name)  # the frameworks format any prefix, even None
        # Without quoting, clearing the namespace `shop` would also clear `shop/sessions`.
        self.prefix = f"{framework}/{quote(text, safe='')}/".encode()

    def key(self, name: str) -> bytes:
        """Return the store's key for a name of any length."""
        key = self.prefix + name.encode(errors="surrogatepass")
        if len(key) <= KEY_BYTES_MAX:
            return key
        return self.prefix + b"\xff" + sha256(key).hexdigest().encode()  # UTF-8 never contains 0xff


def ttl_until(deadline: float) -> float | None:
    """Return a TTL that keeps a key at least until a wall-clock deadline; None if no TTL is that long."""
    seconds = max(1.0, deadline - time.time())
    return seconds if seconds <= EXPIRY_SECONDS_MAX else None
