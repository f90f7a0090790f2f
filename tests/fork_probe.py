"""Prints what this process was given, for test_forking.py."""

import atexit
import json
import os
import random
import resource
import signal
import sys
from pathlib import Path


def _stream(stream):
    return [stream.name, stream.encoding, stream.errors, stream.line_buffering, stream.write_through]


if __name__ == "__main__":
    given = {
        "arguments": [sys.argv, sys.orig_argv, Path("/proc/self/cmdline").read_text().rstrip("\0")],
        "directory": [os.getcwd(), sys.path, os.umask(0)],
        "environment": dict(os.environ),
        "files": sorted(os.listdir("/proc/self/fd")),
        "input": sys.stdin.read(),
        "limit": resource.getrlimit(resource.RLIMIT_MSGQUEUE),
        "process group": "its own" if os.getsid(0) == os.getpid() else os.getpgrp(),
        "signals": [str(signal.getsignal(each)) for each in signal.Signals],
        "blocked signals": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "streams": list(map(_stream, (sys.stdin, sys.stdout, sys.stderr))),
    }
    own = {"is forked": "madkv.tap.server" in sys.modules, "random": random.random(), "hash": hash("text")}
    print(json.dumps({"given": given, **own}))
    atexit.register(print, "at exit", file=sys.stderr)
    sys.exit(3)
