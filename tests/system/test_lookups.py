"""Which host names count as IP addresses."""

import socket
import time

import pytest

from madkv.system.lookups import Lookup


@pytest.mark.parametrize("name", ["123456789012", b"123456789012", "1.2.3.4.5"])
def test_a_name_of_digits_that_is_no_ip_address_is_resolved(name, monkeypatch):
    """A container's id, which is also its host name, can consist of digits."""
    real = socket.getaddrinfo

    def resolve(host, port, *, type, flags=0):
        return real(host if flags & socket.AI_NUMERICHOST else "127.0.0.9", port, type=type, flags=flags)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    lookup = Lookup(name, 3777, seconds_max=60)
    while (found := lookup.result()) is None:
        time.sleep(lookup.pause_seconds)
    assert [each[-1] for each in found] == [("127.0.0.9", 3777)]
