"""A connection leaves every access check to its authoriser, and serves nothing without one."""

import ast
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.task import Clock

from madkv.errors import Denied
from madkv.server import reading, watches, writing
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.server.guarded import OPERATOR, error_in, serve
from tools.fixtures.connections import Client
from tools.fixtures.replicas import Alone


@pytest.mark.parametrize("module", [reading, writing, watches])
def test_handlers_do_not_inspect_certificates_or_rights(module: Any) -> None:
    nodes = ast.walk(ast.parse(Path(module.__file__).read_text()))
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    assert attributes.isdisjoint({"identity", "certified", "rights", "is_unlimited", "table", "barrier"})


def test_a_server_with_tls_closes_a_connection_without_a_certificate() -> None:
    """The TLS layer lets no such connection through. If it ever did, the client must not get unlimited rights."""
    clock: Any = Clock()
    factory: Any = serve(clock, Alone(clock, StateMachine).replica)
    factory.port = SimpleNamespace(credentials=SimpleNamespace(), is_closed=False, has_late_tls=False)
    anonymous, operator = Client(factory), Client(factory, OPERATOR)
    anonymous.send(b"Put", field(b"key", b"a") + field(b"value", b"1"))
    assert anonymous.transport.disconnected and not anonymous.answers()
    assert b"value" not in operator.call(codec.GET, field(b"key", b"a"))


@pytest.mark.parametrize("has_late_tls", [False, True])
def test_a_server_with_late_tls_refuses_a_program_without_a_row_before_the_table_is_closed(has_late_tls: bool) -> None:
    clock: Any = Clock()
    factory: Any = serve(clock, Alone(clock, StateMachine).replica)
    factory.port.has_late_tls = has_late_tls
    response = Client(factory, "madkv://client/stranger").call(codec.GET, field(b"key", b"a"))
    assert isinstance(error_in(response, codec.GET), Denied) is has_late_tls
