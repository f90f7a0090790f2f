"""Runs a gateway or one of its tools as a process, and queries its HTTP port."""

import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import contextmanager

from tests.processes import ROOT, Process


def gateway_words(address, *more, listen="0"):
    return ["gateway", "--address", address, "--prefix", "web/", "--listen", str(listen), *map(str, more)]


@contextmanager
def serving(command):
    """Run a gateway, and yield its process and its port."""
    with Process(command) as process:
        yield process, int(process.wait_for(r"serving on 127\.0\.0\.1:(\d+)")[1])


def fetch(port, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def run(module, *options):
    return subprocess.run([sys.executable, "-m", module, *options], cwd=ROOT, capture_output=True, text=True)
