"""A connection may outlive its certificate's renewal, so a server reminds the client before it warns."""

import time
from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import Logger

from madkv.model.rights import Identity
from madkv.rpc.client import RPCClientProtocol
from madkv.rpc.server import REMINDER_SECONDS
from madkv.tls import DAY_SECONDS
from madkv.wire import codec
from tests.server.counterparts import LaterReplica
from tools.fixtures.servers import server_factory


@pytest.mark.parametrize("is_renewed", [True, False])
def test_a_client_reconnects_at_a_reminder_only_if_it_was_renewed(
    monkeypatch: pytest.MonkeyPatch, is_renewed: bool
) -> None:
    clock, warnings = Clock(), list[Any]()
    monkeypatch.setattr(time, "time", clock.seconds)
    factory = server_factory(clock, LaterReplica(), b"s0", b"boot")
    monkeypatch.setattr(factory.expiries, "_log", Logger(observer=warnings.append))
    transport: Any = StringTransport()
    transport.certified_names = frozenset(["madkv://client/web"])
    transport.identity = Identity(transport.certified_names, expires=10_000, due=100)
    server: Any = factory.buildProtocol(None)
    server.makeConnection(transport)
    server.dataReceived(codec.request(1, codec.HELLO, codec.hello_fields("") + codec.integer(b"news", 1)))
    transport.clear()
    client = RPCClientProtocol(clock)
    client.makeConnection(StringTransport())
    client.told, client.is_certificate_replaced = id, lambda: is_renewed

    clock.advance(99)
    assert not transport.value() and not factory.expiring_programs()
    clock.advance(1)
    client.dataReceived(transport.value())
    assert client.open != is_renewed
    assert factory.expiring_programs() == {"web": 9900} and not warnings
    for _ in range(2):
        clock.advance(REMINDER_SECONDS)
        assert len(warnings) == 1
    server.connectionLost()
    assert not factory.expiring_programs() and not clock.getDelayedCalls()


def connect_briefly(factory: Any, *names: str, due: float) -> None:
    transport: Any = StringTransport()
    transport.certified_names = frozenset(f"madkv://{name}" for name in names)
    transport.identity = Identity(transport.certified_names, expires=due + 30 * DAY_SECONDS, due=due)
    server = factory.buildProtocol(None)
    server.makeConnection(transport)
    server.connectionLost()


@pytest.mark.parametrize(("name", "shown"), [("client/nightly", "nightly"), ("operator/ada", "operator/ada")])
@pytest.mark.parametrize("is_renewed", [True, False])
def test_the_warning_of_a_nightly_job_lasts_until_it_is_renewed_or_stays_away(
    monkeypatch: pytest.MonkeyPatch, name: str, shown: str, is_renewed: bool
) -> None:
    clock = Clock()
    monkeypatch.setattr(time, "time", clock.seconds)
    factory = server_factory(clock, LaterReplica(), b"s0", b"boot")
    connect_briefly(factory, name, due=0)
    connect_briefly(factory, "operator/kv1", "server/s0.1", due=0)  # A machine reports its own certificate.
    clock.advance(DAY_SECONDS)
    assert factory.expiring_programs() == {shown: 29 * DAY_SECONDS}
    if is_renewed:
        connect_briefly(factory, name, due=300 * DAY_SECONDS)
    else:
        clock.advance(DAY_SECONDS)
    assert not factory.expiring_programs()
