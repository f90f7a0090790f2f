"""The suite's own rules: leftovers fail a test, and CI runs every test of the product."""

import re
from pathlib import Path

import pytest

CULPRITS = """
import socket

import pytest_twisted
from twisted.internet import defer, endpoints, protocol, reactor

@pytest_twisted.ensureDeferred
async def test_aborted_connection():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        endpoint = endpoints.TCP4ClientEndpoint(reactor, *listening.getsockname())
        connection = await endpoints.connectProtocol(endpoint, protocol.Protocol())
    connection.transport.abortConnection()

def test_call_that_is_due():
    reactor.callLater(0, print)

def test_delayed_call():
    reactor.callLater(3600, print)

def test_unhandled_failure():
    defer.fail(ValueError("nobody looked"))

def test_in_a_cycle():
    deferred = defer.Deferred()
    deferred.itself = deferred
    deferred.errback(KeyError("in a cycle"))

def test_expected(logged_failures):
    defer.fail(ValueError("expected"))
    assert len(logged_failures) == 1
    logged_failures.clear()

def test_clean():
    defer.fail(ValueError("handled")).addErrback(lambda failure: None)
"""

pytest_plugins = ["pytester"]


def test_leftovers_fail_a_test(pytester: pytest.Pytester) -> None:
    pytester.makeconftest((Path(__file__).parent / "conftest.py").read_text())
    pytester.makepyfile(CULPRITS)
    result = pytester.runpytest_subprocess("-p", "no:cacheprovider")
    result.assert_outcomes(passed=7, errors=4)
    result.stdout.fnmatch_lines(["*left scheduled*", "*nobody looked*", "*in a cycle*"])


def test_only_tests_of_tools_are_left_out_of_ci() -> None:
    tests = Path(__file__).parent
    marked = [path for path in tests.rglob("test_*.py") if re.search(r"pytest\.mark\.full\b", path.read_text())]
    assert {path.relative_to(tests).parts[0] for path in marked} <= {"bench", "exercises", "mutations", "tools"}
