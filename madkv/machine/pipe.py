"""The pipe between a machine's parent process and one child process, and the messages on it.

    parent                    child
    Start          ------->            once
    Poll           ------->
                   <-------   Report   the next Poll follows after a pause
    Scrape         ------->
                   <-------   Scraped
    Reload         ------->
                   <-------   Dropped  the parent then kills the child
                   <-------   Exit     at most once

Messages are pickled. That is safe, because only these two processes have the pipe, and they run the same code.
"""

import pickle
from typing import Any

import attrs
from twisted.protocols.basic import Int32StringReceiver

from madkv.limits import MIB
from madkv.model.addresses import Address
from madkv.node.setup import Setup
from madkv.tls import TLSFiles


@attrs.frozen
class Start:
    """Run this server."""

    setup: Setup
    managers: list[Address]
    files: TLSFiles | None
    listed: int
    """The number of --peers."""


@attrs.frozen
class Poll:
    """A request for a Report, with what a server needs to know about the rest of its machine."""

    manager_voters: int = 0
    """The number of voting managers; 0 during a membership change."""
    is_outgoing_voter: bool = False
    """Whether `Node.is_outgoing_voter` holds for any node."""
    former: frozenset[str] = frozenset()
    """See `ClusterState.former`."""
    has_peers: bool = False
    http: str = ""
    """The address of the HTTP port, if there is one."""


@attrs.frozen
class Report:
    """A server's state."""

    not_ready: list[str]
    unhealthy: list[str]
    """The reasons why either probe fails."""
    is_outgoing_voter: bool = False
    former_seen: tuple[tuple[str, str], ...] = ()
    """The id and address of each former cluster that has connected since the last report."""


class Scrape:
    """A request for the child's metrics."""


@attrs.frozen
class Scraped:
    """The child's metric families."""

    metrics: list[Any]


class Dropped:
    """The managers have said that the child's replica has moved to another machine."""


class Reload:
    """The certificate files have changed."""


@attrs.frozen
class Exit:
    """The reason why the machine must exit, which only the parent prints."""

    why: str
    is_removed: bool


class Pipe(Int32StringReceiver):
    """One end of the pipe."""

    MAX_LENGTH = 16 * MIB
    transport: Any

    def send(self, message: object) -> None:
        """Send a message."""
        self.sendString(pickle.dumps(message))

    def stringReceived(self, string: bytes) -> None:
        """Decode a message."""
        self.message_received(pickle.loads(string))

    def message_received(self, message: object) -> None:
        """Handle a message."""
        raise AssertionError("each end handles its own messages")
