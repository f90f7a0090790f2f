"""Network partitions between nodes in separate namespaces, on hosts that support them."""

import subprocess
import sys

import pytest

from tests.needs import need
from tests.processes import ROOT

pytestmark = pytest.mark.slow

SECONDS_MAX = 60
SCRIPT = """
import socket, subprocess, sys
from tools.harness.network import Network, enter
from madkv.model.node_id import NodeId

enter()
one, other = NodeId(0, 0), NodeId(0, 1)
network = Network([one, other])
ECHO = '''
import socket
server = socket.create_server(("0.0.0.0", 9000))
print("up", flush=True)
while True:
    connection, _ = server.accept()
    connection.sendall(b"here")
    connection.close()
'''
CALL = '''
import socket, sys
with socket.create_connection((sys.argv[1], 9000), timeout=1.0) as connection:
    assert connection.recv(4) == b"here"
'''
server = subprocess.Popen([*network.command(one), sys.executable, "-c", ECHO], stdout=subprocess.PIPE)
server.stdout.readline()

def reached():
    call = [sys.executable, "-c", CALL, network.host(one)]
    done = [subprocess.run([*where, *call], stderr=subprocess.PIPE) for where in ((), network.command(other))]
    assert all(each.returncode == 0 or b"timed out" in each.stderr for each in done), done
    return [each.returncode == 0 for each in done]

print(reached())
for inject, heal in ((network.isolate, network.reconnect), (network.drop_outbound, network.restore_outbound)):
    inject(one)
    print(reached())
    heal(one)
    print(reached())
server.kill()
server.wait()
"""


def test_a_node_can_be_isolated_and_reconnected() -> None:
    need("network namespaces")
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, done.stderr
    reachable, unreachable = "[True, True]", "[False, False]"
    assert done.stdout.splitlines() == [reachable, unreachable, reachable, unreachable, reachable]
    assert "madkv" not in subprocess.run(["ip", "link"], capture_output=True, text=True, check=True).stdout
