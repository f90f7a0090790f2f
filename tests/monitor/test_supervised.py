"""What a supervisor's probes see of real processes: a wait for peers, and certificates that expire and are renewed."""

import sys
from contextlib import ExitStack

import pytest

from madkv.pki.authority import Authority
from tests.certified import LOOPBACK, Certificates
from tests.e2e.access import succeed
from tests.monitor.daemons import get, get_json
from tests.processes import Process, StoreProcess, free_address, madkv_command
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

WITH_A_CLOCK = """
import os, sys, time
from madkv.cli import main
flag, real = sys.argv.pop(1), time.time
time.time = lambda: real() + 400 * 86_400 * os.path.exists(flag)
sys.exit(main())
"""
"""Runs `madkv` with a clock that is past the certificates' expiry once the file in its first argument exists."""


def reasons(http):
    status, body = get_json(f"http://{http}", "/readyz")
    assert status == (503 if body["reasons"] else 200)
    return body["reasons"]


@pytest.mark.gate
def test_a_machine_that_waits_for_its_peers_is_alive_and_says_how_to_scale_up(tmp_path):
    with StoreProcess(tmp_path / "0") as sole:
        peers = [sole.address, free_address(), free_address()]
    http = free_address()

    def start(number, *words):
        return Process(
            madkv_command("start", peers[number], "--peers", ",".join(peers), "--dir", tmp_path / str(number), *words)
        )

    with start(0, "--http", http) as first:
        first.wait_for("waiting: .* with its previous --peers until the new ones have joined")
        assert get_json(f"http://{http}", "/healthz")[0] == 200
        (reason,) = reasons(http)
        assert reason.startswith("it is waiting: ") and "is unreachable and may hold newer data" in reason
        assert get(f"http://{http}", "/metrics")[0] == 503
        with start(1), start(2):
            wait_until(lambda: not reasons(http))  # The port is never closed, or this would raise an error.
            assert get(f"http://{http}", "/metrics")[0] == 200


def test_expired_certificates_fail_readiness_until_their_files_are_renewed(tmp_path):
    certificates, flag = Certificates(tmp_path), tmp_path / "later"
    directory, address, http, gateway_http = certificates.directory, free_address(), free_address(), free_address()
    madkv = [sys.executable, "-c", WITH_A_CLOCK, flag]

    def issue(name, days, *uris):
        (directory / f"{name}.key").unlink(missing_ok=True)
        (directory / f"{name}.pem").unlink(missing_ok=True)
        Authority(directory).issue(directory, name, uris[0], [LOOPBACK], days, also=uris[1:])

    machine = "madkv://server/s0.0", "madkv://manager/m.0"
    issue("pod", 365, *machine)
    issue("listen", 365, "urn:gateway")
    issue("client", 365, "madkv://client/client")
    (password := tmp_path / "password").write_text("open sesame")
    start = "start", address, "--dir", tmp_path / "data", "--http", http, *certificates.words("pod")
    gateway = "gateway", "--prefix=a/", "--listen=0", "--address", address, "--http", gateway_http
    listen = "--listen-cert", directory / "listen.pem", "--listen-key", directory / "listen.key"
    listen += "--password-file", password
    with Process([*madkv, *start]) as store, ExitStack() as stack:
        store.wait_for("serving on")
        succeed("allow", "client", "--write=a/", "--address", address, *certificates.words("operator"))
        proxy = stack.enter_context(Process([*madkv, *gateway, *listen, *certificates.words("client")]))
        proxy.wait_for("serving on")
        wait_until(lambda: not reasons(http) and not reasons(gateway_http))
        flag.touch()
        assert "its certificate has expired: replace the files" in reasons(http)
        assert [each.partition(" has expired")[0] for each in reasons(gateway_http)] == [
            "the certificate of --listen-cert",
            "its certificate for the store",
        ]
        assert get_json(f"http://{http}", "/healthz")[0] == 200
        issue("pod", 1000, *machine)
        issue("listen", 1000, "urn:gateway")
        issue("client", 1000, "madkv://client/client")
        wait_until(lambda: not reasons(http) and not reasons(gateway_http))
