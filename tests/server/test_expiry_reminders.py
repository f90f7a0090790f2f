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
