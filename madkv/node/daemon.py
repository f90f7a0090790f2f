"""Wiring for a single node that runs as its own twistd daemon."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.application.service import Service

from madkv.monitor.option import http_port
from madkv.node.crash_note import CrashNote
from madkv.node.logs import observer_of
from madkv.node.node import Node
from madkv.node.options import NodeOptions, Setup
from madkv.node.process import Process
from madkv.node.reactor import installed_reactor
from madkv.storage.directory import IDENTITY_FILE


class _CrashCheck(Service):
    """Checks a daemon's directory after a crash, before its node opens it."""

    def __init__(self, process: Process, directory: Path) -> None:
        self._process, self._directory = process, directory

    def startService(self) -> None:
        super().startService()
        note = CrashNote(self._directory)
        if note.has_crashed:
            note.check_now(self._directory)
            note.clear()
        if (self._directory / IDENTITY_FILE).exists():
            self._process.watch_for_crashes(note)


def daemon(options: NodeOptions, setup: Setup, create: Callable[[Process], Node[Any]]) -> Process:
    """Return the process for a single node under twistd. `create` returns the node that `setup` describes."""
    process = Process(options.program, installed_reactor(), observer_of(options, setup.node))
    node = create(process)
    if setup.p2p_port is not None:  # Otherwise the server is in memory.
        _CrashCheck(process, setup.backer).setServiceParent(process)
    process.host([node], options["tls"])
    if options["http"] is not None:
        http_port(node, options["http"]).setServiceParent(process)
    return process
