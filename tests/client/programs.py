"""Runs client code in other processes, interrupts it, and counts its connections."""

import os
import subprocess
import sys
from collections.abc import Callable

import psutil

from tests.processes import ROOT, ServerProcess


def in_children(calls: list[Callable[[], object]]) -> list[str]:
    """Run each call concurrently in its own forked process. Return the results as text."""
    pipes = []
    for call in calls:
        reading, writing = os.pipe()
        if os.fork() == 0:
            result = "failed"
            try:
                result = repr(call())
            finally:
                with open(writing, "w") as pipe:
                    pipe.write(result)
                os._exit(0)
        os.close(writing)
        pipes.append(reading)
    results = []
    for reading in pipes:
        with open(reading) as file:
            results.append(file.read())
        os.wait()
    return results


def run_bare(server: ServerProcess, program: str) -> None:
    """Run a program that, unlike those of `run_program`, has imported no client yet."""
    prelude = "import os, signal, sys, threading; address = sys.argv[1]\n"
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", prelude + program, server.address]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr.strip()) == (0, "")


def run_program(server: ServerProcess, text: str) -> str:
    """Run a program with a predefined blocking client, `store`, and return its output."""
    start = (
        "from madkv import limits; limits.RELEASE_SECONDS_MAX = 30\n"
        "from madkv import *; from madkv.client.core import inflight; inflight.CLOSE_SECONDS_MAX = 30\n"
        f"address = {server.address!r}; store = BlockingClient(address)\n"
    )
    done = subprocess.run([sys.executable, "-c", start + text], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def time_out(number: int, frame: object) -> None:
    del number, frame
    raise TimeoutError


def connections_to(server: ServerProcess) -> int:
    """Return how many connections this process has to a server."""
    at = server.host, int(server.port)
    return sum(each.raddr == at for each in psutil.Process().net_connections("tcp"))
