"""The managers' state as of the end of one manager's log, including entries that may be uncommitted.

A restarted replica applies nothing until a leader tells it the commit index. Without a quorum, its log is therefore the
only record of which nodes the cluster has.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from madkv.errors import MadKVError
from madkv.manager.placement import ClusterFSM
from madkv.model.addresses import show_address
from madkv.model.partitions import MANAGERS
from madkv.node.replica_host import ReplicaHost
from madkv.raft.configuration import Configuration
from madkv.raft.messages import Entry, EntryKind
from madkv.state.operations import decode
from madkv.storage.directory.directory import has_crashed, read_damage
from madkv.storage.read_only import read_stopped_manager
from madkv.storage.records import Damaged

READ_BYTES = 1 << 20


def state_in(store: Any) -> ClusterFSM:
    """Replay a manager's store to the end of its log. Raises Damaged."""
    fsm = ClusterFSM()
    fsm.restore(store.sessions(), store.applied_index)
    while fsm.last_applied < store.last_index:
        _replay(fsm, store.entries(fsm.last_applied + 1, store.last_index, READ_BYTES))
    return fsm


def stopped_state(directory: Path) -> tuple[ClusterFSM, Configuration]:
    """Return a stopped manager's state and configuration. No file is modified. Raises MadKVError and OSError."""
    fsm = ClusterFSM()
    if has_crashed(directory):
        raise Damaged(f"{directory} cannot be read: {read_damage(directory)}")
    try:
        meta, sessions, entries = read_stopped_manager(directory)
        fsm.restore(sessions, meta.applied_index)
        _replay(fsm, entries)
        changes = [Configuration.decode(entry.payload) for entry in entries if entry.kind is EntryKind.CONFIGURATION]
    except ValueError as error:
        raise MadKVError(f"{directory} cannot be read: {error}") from None
    return fsm, [meta.applied_configuration, *changes][-1]


def removed_machines(directory: Path) -> set[int]:
    """Return the numbers of the removed machines, according to a stopped manager's store.

    A machine that still votes is not included, because its removal may be uncommitted. The result is empty if the store
    is unreadable; the manager reports that when it starts.
    """
    try:
        fsm, configuration = stopped_state(directory)
    except MadKVError, OSError:
        return set()
    return set(fsm.numbers_left(MANAGERS)) - {voter.replica for voter in configuration.voters}


def _replay(fsm: ClusterFSM, entries: Iterable[Entry]) -> None:
    for entry in entries:
        if entry.kind in (EntryKind.OPERATION, EntryKind.LEVEL):
            fsm.apply(entry.index, *decode(entry.payload))
        else:
            fsm.skip(entry.index)


class LoggedState:
    """A running manager's view of its log beyond the applied state. It is used for error messages and status, never for
    decisions.
    """

    def __init__(self, host: ReplicaHost, applied: ClusterFSM) -> None:
        self._host = host
        self._applied = self._replayed = applied

    def latest(self) -> ClusterFSM:
        """Return the applied state or, while this manager cannot apply the rest of its log, the state at the end of the
        log.
        """
        host, applied = self._host, self._applied
        has_leader = host.replica.core.leader is not None
        if applied.last_applied >= host.storage.last_index or (has_leader and applied.founded is not None):
            return applied
        if self._replayed.last_applied != host.storage.last_index:
            with suppress(Damaged):  # the replica reports the damage when it reads the entry
                self._replayed = state_in(host.storage)
        return self._replayed

    def why_unavailable(self) -> str | None:
        """If the cluster is bootstrapped but this manager has not applied the `BootstrapCluster` entry yet, return what
        it is waiting for. Otherwise return None.
        """
        if self._applied.founded is not None or (state := self.latest()).founded is None:
            return None
        host = self._host
        configuration, connected = host.replica.core.configuration, host.links.connected
        reachable = {each for each in configuration.voters if each == host.member or connected.get(each.replica)}
        if host.replica.core.leader is not None or configuration.is_quorum(reachable):
            return "this manager is starting"
        places = [(MANAGERS, each.replica) for each in sorted(configuration.voters - reachable)]
        names = [show_address(state.addresses[at]) if at in state.addresses else state.name_of(*at) for at in places]
        are, them = ("are", "them") if len(names) > 1 else ("is", "it")
        return f"no majority, because {', '.join(names)} {are} unreachable: start {them}, or see `madkv status`"
