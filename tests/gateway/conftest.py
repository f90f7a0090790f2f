"""One in-memory store with one gateway, which the tests of this directory share."""

import pytest

from madkv import BlockingClient
from tests.gateway.programs import patient
from tests.processes import ServerProcess
from tools.harness.gateway import RespClient, running_gateway


@pytest.fixture(scope="package")
def backend():
    with ServerProcess() as process:
        yield process


@pytest.fixture(scope="package")
def gateway(backend, tmp_path_factory):
    """A gateway whose databases 0 and 1 are `web/` and `other/`. It must log no traceback."""
    log = tmp_path_factory.mktemp("gateway") / "gateway.log"
    with running_gateway(backend.address, log, "--prefix", "web/", "--prefix", "other/", program=patient()) as server:
        yield server
    assert "Traceback" not in log.read_text()


@pytest.fixture
def store(backend):
    """A native client of the emptied store."""
    with BlockingClient(backend.address) as client:
        client.delete_range(prefix=b"")
        yield client


@pytest.fixture
def call(gateway, store):
    """A connection to the gateway."""
    with RespClient(gateway.port) as client:
        yield client
