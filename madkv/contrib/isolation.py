"""The server for an application's tests, and the redirection of its clients to that server.

The pytest fixtures and `madkv.contrib.testing` are built on this.
"""

import copyreg
import multiprocessing
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from madkv.client.base import redirect_default_clients
from madkv.client.blocking import BlockingClient
from madkv.client.certificates import DIRECTORY_VARIABLE, VARIABLES
from madkv.model.addresses import ADDRESS_VARIABLE, parse_address
from madkv.model.backoff import POLL_SECONDS_MIN
from madkv.system.ports import free_ports
from madkv.system.posix import require_posix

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
_WITHOUT_TLS = dict.fromkeys((DIRECTORY_VARIABLE, *VARIABLES))
_patches = ExitStack()
_users: list[str] = []
_redirecting_pid: int | None = None
"""The process that called `as_default` last. Any other has inherited its redirection."""
_own_addresses: dict[int, str] = {}
"""The server of each process that has called `use_own_server`."""
_until_exit = ExitStack()
"""Never closed, because the application's exit handlers may still use its clients. A server exits with its parent."""


def current_address() -> str | None:
    """Return the address that `as_default` has set, or None outside it."""
    return _users[-1] if _users else None


def inherited_address() -> str | None:
    """Return the test server of the parent process, unless this process has redirected its clients itself."""
    return None if _redirecting_pid == os.getpid() else current_address()


def use_own_server() -> str:
    """Make a server of this process the default until the process exits, and return its address.

    Each worker of a parallel test run needs one, so that its tests do not see or delete the keys of the others.
    """
    if os.getpid() not in _own_addresses:
        address = _own_addresses[os.getpid()] = _until_exit.enter_context(running_server())
        _until_exit.enter_context(as_default(address))
    return _own_addresses[os.getpid()]


@contextmanager
def as_default(address: str) -> Iterator[None]:
    """Direct clients that are given no address to this server, and not to a real store that the environment names.

    A session fixture can start inside a test's fixture and outlive it, so only the last user restores the environment.
    """
    global _redirecting_pid
    _redirecting_pid = os.getpid()
    _patches.enter_context(_environment({**_WITHOUT_TLS, ADDRESS_VARIABLE: address}))
    is_new = address != current_address()
    _users.append(address)
    try:
        if is_new:
            redirect_default_clients(address)
        yield
    finally:
        del _users[~_users[::-1].index(address)]
        if not _users:
            _patches.close()
            redirect_default_clients(None)
        elif _users[-1] != address:  # `isolate` has a server of its own
            os.environ[ADDRESS_VARIABLE] = _users[-1]
            redirect_default_clients(_users[-1])


@contextmanager
def running_server() -> Iterator[str]:
    """Run an in-memory server without TLS on a free port, and yield its address. Raises Rejected on Windows."""
    require_posix("MadKV's test server")
    address, parent = f"127.0.0.1:{free_ports(1)[0]}", os.getpid()
    # The project's modules must not shadow the standard library's. Lazy imports shorten the start from Python 3.15.
    python = [sys.executable, "-P", "-X", "lazy_imports=all"]
    command = [*python, "-c", SERVER % parent, "-n", "--pidfile=", "madkv-server", "--in-memory", "--listen", address]
    with _environment(_WITHOUT_TLS):
        server = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    try:
        _wait_for_port(address, server)
        with (
            _environment(_WITHOUT_TLS),
            BlockingClient(address, timeout=START_SECONDS_MAX, notice=lambda line: None) as store,
        ):
            store.get(b"started")
        yield address
    finally:
        if os.getpid() == parent:  # a forked child must leave its parent's server running
            server.kill()
            server.wait()


def _wait_for_port(address: str, server: subprocess.Popen[bytes]) -> None:
    """Wait until the server listens or exits. A client would notice that late, because it backs off."""
    deadline = time.monotonic() + START_SECONDS_MAX
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError), socket.create_connection(parse_address(address)):
            return
        time.sleep(POLL_SECONDS_MIN)  # There is no notification when another process starts listening.


def _pickle_with_redirection(authkey: bytes) -> tuple[Any, ...]:
    """Send this process's redirection to a new child of `multiprocessing`, along with the authentication key.

    A fork server gives its children the environment with which it was started, and `multiprocessing` has no hook for a
    child's start. But it pickles the key for each child that it does not fork itself, and for nothing else. The child
    unpickles the key before it imports the main module or its target.
    """
    variables = {name: os.environ.get(name) for name in (ADDRESS_VARIABLE, *_WITHOUT_TLS)}
    return _unpickle_with_redirection, (current_address(), variables, *authkey.__reduce__())


def _unpickle_with_redirection(
    address: str | None, variables: Mapping[str, str | None], kind: type[bytes], arguments: tuple[bytes]
) -> bytes:
    if _redirecting_pid != os.getpid():  # The key arrives again after the main module, which may have called `isolate`.
        _set_variables(variables)
        _users[:] = [address] if address else []
        redirect_default_clients(address)  # those of the modules that a fork server has preloaded
    return kind(*arguments)


copyreg.pickle(type(multiprocessing.current_process().authkey), _pickle_with_redirection)


@contextmanager
def _environment(values: Mapping[str, str | None]) -> Iterator[None]:
    """Set environment variables for a block. None unsets one."""
    before = {name: os.environ.get(name) for name in values}
    _set_variables(values)
    try:
        yield
    finally:
        _set_variables(before)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
