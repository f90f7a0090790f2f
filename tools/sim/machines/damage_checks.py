"""The invariants of rebuilds.

* A store is discarded only after its own group has committed a configuration without it, and never if it is the last.
* A machine discards at most one store within a day.
* A group never has two voters' rebuilds under way.
* A leader that has heard a DamageReport does not offer leadership to its sender.

`hosts` checks that no disk id is used for two stores, and `storage` that no wrong value spreads.
"""

from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import Any

import attrs

from madkv.model.node_id import parse_node
from madkv.node.membership import NO_MEMBERS
from madkv.node.replica_host import ReplicaHost
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import DamageReport, Message, TimeoutNow
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.directory.rebuild_record import read_rebuild
from tools.sim.machines.hosts import Host
from tools.sim.machines.storage import Flaw


@attrs.define(eq=False)
class Committed:
    """The latest committed configuration of one group, and an index at which it was in force."""

    index: int = 0
    configuration: Configuration = NO_MEMBERS


@attrs.define(eq=False)
class Case:
    """One damaged store."""

    host: Host
    group: str
    member: Member
    flaw: Flaw
    is_voter: bool
    is_discarded: bool = False

    @property
    def node(self) -> str:
        """The node's name."""
        return f"{self.group}.{self.member.replica}"

    @property
    def path(self) -> Path:
        """The node's directory."""
        return self.host.root / self.node

    def __str__(self) -> str:
        return f"{self.node} on {self.host} ({self.flaw.name.lower()})"


class DamageChecks:
    """Observes all replicas of one simulation."""

    def __init__(self, errors: list[Exception]) -> None:
        self._errors = errors
        self.cases: list[Case] = []
        """The damage that is not yet over."""
        self._groups: dict[Hashable, Committed] = {}
        self.committed: dict[tuple[str, Member], Committed] = {}
        """The state of the group of each replica that has ever been a member."""

    def _require(self, holds: object, why: str) -> None:
        """Record a violation. An exception might be handled by the code under test."""
        if not holds:
            self._errors.append(AssertionError(why))

    def stepped(self, replica: ReplicaHost, group: Hashable) -> None:
        """Check a replica that may have taken a step. `group` distinguishes groups of the same name."""
        core = replica.replica.core
        if (known := self._groups.get(group)) is None:
            known = self._groups[group] = Committed()
        if core.commit_index > known.index and core.has_stable_configuration:
            known.index, known.configuration = core.commit_index, core.configuration
            self.committed |= {(replica.group, member): known for member in core.configuration.members}
        if len(self.cases) > 1 and replica.group == "m":
            groups = [case.group for case in self.cases if case.is_voter and _is_replaced(case, replica.fsm)]
            self._require(len(groups) == len(set(groups)), f"two voters of a group are rebuilt at once: {groups}")

    def discarding(self, case: Case, hosts: Sequence[Host]) -> None:
        """Check that a store may be discarded."""
        members = self.committed[case.group, case.member].configuration.members
        self._require(case.member not in members, f"{case} is discarded while it is a member of its group")
        copies = [path for host in hosts for path in host.root.glob(f"{case.group}.?/{DATA_FILE}")]
        self._require(set(copies) - {case.path / DATA_FILE}, f"{case} is discarded, although it is the only copy")

    def follow_messages(self, host: ReplicaHost) -> None:
        """Check the leadership transfers of a replica that is about to start."""
        replica: Any = host.replica
        links: Any = host.links
        receive, connection_changed, send = replica.receive, replica.connection_changed, links.send
        damaged: set[Member] = set()

        def receiving(message: Message) -> None:
            if isinstance(message, DamageReport):
                damaged.add(message.sender)
            receive(message)

        def reconnecting(peer: Member, is_open: bool) -> None:
            damaged.discard(peer)  # The operator may have repaired it.
            connection_changed(peer, is_open)

        def sending(messages: Sequence[Message]) -> None:
            for message in messages if damaged else ():
                if isinstance(message, TimeoutNow) and message.to in damaged:
                    self._require(False, f"leadership of {host.group} is offered to the damaged {message.to}")
            send(messages)

        replica.receive, replica.connection_changed, links.send = receiving, reconnecting, sending


def _is_replaced(case: Case, state: Any) -> bool:
    """Return whether the managers have given a damaged replica's slot to a successor, which has no vote yet."""
    slot, record = state.slots.get(parse_node(case.node).place), read_rebuild(case.path)
    return slot is not None and record is not None and slot.is_catching_up and slot.disk == record.new != record.old
