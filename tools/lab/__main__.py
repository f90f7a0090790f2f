"""Open the Raft laboratory: a page on which you drive simulated replicas and inject faults."""

import json
import os
import sys
import webbrowser
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from twisted.internet import reactor as installed
from twisted.internet.error import CannotListenError

from madkv.node.process import sigint_status
from madkv.system.terminal import Terminal
from madkv.trial_cluster.options import whole
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser
from tools.lab.server import LabSite
from tools.lab.session import BadSession, read_session
from tools.sim.logs import silence_logs


def has_display() -> bool:
    """Return whether a browser could open a window here."""
    return sys.platform != "linux" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY"))


def main(argv: Sequence[str] | None = None) -> int:
    """Serve the page until Ctrl-C. Return the exit status."""
    parser = Parser(prog="./justw sim::lab", description=__doc__)
    parser.add_argument("file", type=Path, nargs="?", help="a session file saved from the page")
    parser.add_argument("--port", type=whole, default=0, help="port on 127.0.0.1 (default: any free port)")
    parser.add_argument("--open", choices=("yes", "no"), default="yes", help="no: only print the address")
    options = parser.parse_args(argv)
    if not 0 <= options.port < 1 << 16:
        parser.error(f"port must be 0 to 65535, not {options.port}")
    initial_session = b"null"
    if options.file is not None:
        content = options.file.read_bytes()
        try:
            read_session(content)
        except BadSession as error:
            parser.error(f"{options.file}: {error}")
        initial_session = json.dumps(json.loads(content)).encode()  # The page expects UTF-8.
    reactor: Any = installed
    try:
        port = reactor.listenTCP(options.port, LabSite(initial_session), interface="127.0.0.1")
    except CannotListenError as error:
        complain(f"madkv sim::lab: cannot listen on port {options.port}: {error.socketError}")
        return 1
    silence_logs()
    url = f"http://127.0.0.1:{port.getHost().port}/"
    # Print the URL only once the reactor handles SIGINT. During start-up it would log a KeyboardInterrupt and continue.
    reactor.callWhenRunning(print, f"the laboratory is at {url} until Ctrl-C", flush=True)
    if options.open == "yes" and has_display():
        reactor.callInThread(webbrowser.open, url)
    Terminal().watch()
    reactor.run()
    return sigint_status()


if __name__ == "__main__":
    run_tool("madkv sim::lab", main)
