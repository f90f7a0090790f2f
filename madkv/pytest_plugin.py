"""Installing MadKV makes these pytest fixtures available in every test.

The first use starts an in-memory server on a free port, which stops after the test run. For its scope, each fixture
sets MADKV_ADDRESS to that server and, since the server has no TLS, unsets MADKV_CERTIFICATES, MADKV_TLS_CA,
MADKV_TLS_CERT and MADKV_TLS_KEY. That also holds for the other fixtures that are set up or torn down with the test.
A fixture of a wider scope that was set up with the test is also torn down in that environment.
"""

import os
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:  # every pytest run loads this module, even in projects that do not use MadKV
    from madkv.client.blocking import BlockingClient

START_SECONDS_MAX = 30.0
SERVER = """
import os, threading, time
from twisted.scripts.twistd import run

def exit_with_parent():
    while os.getppid() == %d:
        time.sleep(0.5)  # There is no portable notification of the parent's exit.
    os._exit(0)

threading.Thread(target=exit_with_parent, daemon=True).start()
run()
"""
"""A script that runs `twistd` until the test run exits or is killed. It polls its parent instead of waiting on a pipe,
which forked processes would keep open.
"""
_patches = ExitStack()
_users: list[str] = []
_during_test = ExitStack()
_servers: dict[object, str] = {}  # the address of each test run's server, by its configuration


@contextmanager
def _without_tls() -> Iterator[None]:
    """Unset the environment variables that make clients and servers use TLS."""
    from madkv.client.certificates import DIRECTORY_VARIABLE, VARIABLES

    with pytest.MonkeyPatch.context() as patch:
        for variable in (DIRECTORY_VARIABLE, *VARIABLES):
            patch.delenv(variable, raising=False)
        yield


@contextmanager
def _as_default(address: str) -> Iterator[None]:
    """Direct clients that are given no address to this server, and not to a real store that the environment names.

    A session fixture can start inside a test's fixture and outlive it, so only the last user restores the environment.
    """
    from madkv.model.addresses import ADDRESS_VARIABLE

    _patches.enter_context(_without_tls())
    _patches.enter_context(pytest.MonkeyPatch.context()).setenv(ADDRESS_VARIABLE, address)
    _users.append(address)
    try:
        yield
    finally:
        _users.pop()
        if not _users:
            _patches.close()


@contextmanager
def _running_server() -> Iterator[str]:
    from madkv.client.blocking import BlockingClient
    from madkv.host.ports import free_ports

    address = f"127.0.0.1:{free_ports(1)[0]}"
    python = [sys.executable, "-P"]  # the project's modules must not shadow the standard library's
    command = [*python, "-c", SERVER % os.getpid(), "-n", "--pidfile=", "madkv-server", "--listen", address]
    with _without_tls():
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    try:
        with _without_tls(), BlockingClient(address, timeout=START_SECONDS_MAX, notice=lambda line: None) as store:
            store.get(b"started")
        yield address
    finally:
        server.kill()
        server.wait()


def _server_of(config: "pytest.Config") -> str:
    """Return the address of a test run's server. The first call starts it."""
    if config not in _servers:
        stack = ExitStack()
        config.add_cleanup(stack.close)
        stack.callback(_during_test.close)  # Ctrl-C in a test skips `pytest_runtest_logfinish`.
        _servers[config] = stack.enter_context(_running_server())
    return _servers[config]


def pytest_runtest_setup(item: "pytest.Item") -> None:
    """Redirect the environment before any fixture of a test that uses the server.

    Autouse fixtures run before `madkv_store`, and finish after it. One that clears a cache would clear the real one.
    """
    if "_madkv_server" in getattr(item, "fixturenames", ()):
        _during_test.enter_context(_as_default(_server_of(item.config)))


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: "pytest.FixtureRequest") -> Generator[None, object, None]:
    """Keep a fixture that is set up with the server away from the real store during its teardown too.

    A module's fixture is torn down with the module's last test, which may be skipped, or may not use the server.
    """
    if not _users:
        yield
        return
    address, teardown = _users[-1], ExitStack()

    def redirect() -> None:
        if not _users:
            teardown.enter_context(_as_default(address))

    request.addfinalizer(teardown.close)  # finalizers run in reverse order, so these two surround the fixture's own
    yield
    request.addfinalizer(redirect)


def pytest_runtest_logfinish() -> None:
    """Restore the environment after the test's fixtures have been torn down."""
    _during_test.close()


@pytest.fixture(scope="session")
def _madkv_server(pytestconfig: "pytest.Config") -> str:
    return _server_of(pytestconfig)


@pytest.fixture
def madkv_store(_madkv_server: str) -> "Iterator[BlockingClient]":
    """A client of an empty MadKV store. It is a BlockingClient, and all tests share one in-memory server."""
    from madkv.client.blocking import BlockingClient

    with _as_default(_madkv_server), BlockingClient(_madkv_server) as store:
        store.delete_range(prefix=b"")
        yield store


@pytest.fixture
def madkv_address(madkv_store: "BlockingClient", _madkv_server: str) -> str:
    """The server's `HOST:PORT`, for programs that create their own clients. It also empties the store."""
    return _madkv_server


@pytest.fixture(scope="session")
def madkv_session_address(_madkv_server: str) -> Iterator[str]:
    """The same address as `madkv_address`, for fixtures of any scope. It does not empty the store."""
    with _as_default(_madkv_server):
        yield _madkv_server
