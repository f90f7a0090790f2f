"""Requests that are still on their way when a machine stops do not reach its closed stores."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from twisted.internet.defer import Deferred

from madkv.monitor.service import MonitorService
from madkv.wire import codec
from tests.node.simulated_machines import Store
from tools.fixtures.connections import Client


@pytest.mark.parametrize("number", [0, 1], ids=["server", "manager"])
def test_a_connection_that_reaches_a_closed_node_is_aborted(tmp_path: Path, number: int) -> None:
    """It was still in its TLS handshake, or came through a port that another node of the process keeps open."""
    store = Store(tmp_path, 1)
    store.run(5)
    node = store.machines[0].nodes[number]
    closing = Deferred.fromCoroutine(node.close())
    store.run(5)
    assert closing.called
    client = Client(node.client_port)
    client.send(codec.STATUS)
    assert client.transport.disconnecting and client.answers() == []


def test_a_scrape_that_has_waited_for_the_children_reads_no_store_after_a_stop() -> None:
    scraped: Deferred[Any] = Deferred()
    monitor: Any = MonitorService(None, ("127.0.0.1", 0), Mock(metrics=lambda: scraped))
    monitor.running, monitor._metrics, responses = True, Mock(), []
    Deferred.fromCoroutine(monitor._scrape()).addBoth(responses.append)
    monitor.stopService()
    scraped.callback({})
    assert responses[0].code == 503 and not monitor._metrics.text.called
