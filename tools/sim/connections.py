"""The closing and reopening of the connections between a simulated group's replicas.

As in production, each replica sends on one connection per peer, and the receiver learns when it closes or reopens.
Unlike in production, messages in flight may overtake the close.
"""

from collections.abc import Sequence
from typing import Protocol

from madkv.raft.configuration import Member
from tools.sim.world import Network, World

RECONNECT_SECONDS_MAX = 0.1


class Host(Protocol):
    """The part of a machine that its connections use."""

    number: int
    member: Member

    @property
    def is_up(self) -> bool: ...
    def connection_changed(self, peer: Member, is_open: bool) -> None: ...


class Connections:
    """The connections of one group. They are open unless they are listed in `closed`."""

    def __init__(self, world: World, network: Network) -> None:
        self._world = world
        self._network = network
        self.closed: set[tuple[int, int]] = set()
        """The (sender, receiver) pairs without a connection. Messages between them are dropped."""

    def close_all_of(self, sender: Host, members: Sequence[Host]) -> None:
        """Close a replica's connections to the other members."""
        for to in members:
            if to is not sender:
                self.close(sender, to)

    def reset_all_of(self, sender: Host, members: Sequence[Host]) -> None:
        """Like `close_all_of`, but the others notice at once, even if the sender is cut off, as behind a firewall."""
        self.close_all_of(sender, members)
        for to in members:
            if to is not sender:
                to.connection_changed(sender.member, is_open=False)

    def close(self, sender: Host, to: Host) -> None:
        """Close one connection. The sender reconnects as soon as it can."""
        world, pair = self._world, (sender.number, to.number)
        if pair not in self.closed:
            self.closed.add(pair)
            seconds = world.rng.uniform(0.0001, self._network.conditions.delay_max)
            world.later(seconds, self._notice, sender, to, sender.member)

    def _notice(self, sender: Host, to: Host, member: Member) -> None:
        if (sender.number, to.number) not in self._network.cut:
            to.connection_changed(member, is_open=False)
        self._reconnect_later(sender, to)

    def _reconnect_later(self, sender: Host, to: Host) -> None:
        self._world.later(self._world.rng.uniform(0, RECONNECT_SECONDS_MAX), self._reconnect, sender, to)

    def _reconnect(self, sender: Host, to: Host) -> None:
        pair = sender.number, to.number
        if not sender.is_up or pair in self._network.cut:
            self._reconnect_later(sender, to)
        else:
            self.closed.remove(pair)
            to.connection_changed(sender.member, is_open=True)
