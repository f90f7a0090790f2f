"""A group of Raft cores for scripted tests, which may also forge messages and logs."""

from collections.abc import Callable, Iterable
from typing import Any

from madkv.raft.bounds import DEFAULT_BOUNDS
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Entry, EntryKind, HardState, Message, PreVote, Vote
from tests.raft.transcript import begin
from tools.sim.cores.disk import Disk
from tools.sim.cores.group import CoreGroup, Node, member
from tools.sim.rules.disks import missing_on_disk

BOUNDS = DEFAULT_BOUNDS


def members(*numbers: int) -> frozenset[Member]:
    """Return these replicas, each on its first disk."""
    return frozenset(member(number) for number in numbers)


def make_message(kind: type[Message], sender: int, to: int, **fields: Any) -> Message:
    """Return a message from one replica to another."""
    return kind(sender=member(sender), to=member(to), **fields)


def entry(index: int, term: int) -> Entry:
    """Return the entry that a leader of this term appends at this index."""
    return Entry(index, term, EntryKind.OPERATION, b"%d of term %d" % (index, term))


class DiskChecks:
    """Checks messages and a leader's view against the disks. Unlike `Referee`, it needs no knowledge of the past."""

    def __init__(self, group: "Group") -> None:
        self._group = group
        self._led: dict[RaftCore, int | None] = {}  # each core's commit index at its last check, if it was the leader
        self._commit_index_max = 0

    def started(self, core: RaftCore, disk: Disk) -> None:
        self._led[core] = None

    def check(self, core: RaftCore) -> None:
        before, self._led[core] = self._led[core], core.commit_index if core.role is Role.LEADER else None
        if core.role is Role.LEADER:
            nodes = self._group.nodes
            on_disk = {who: self._matched(core, node.disk) for who, node in nodes.items()}
            for who, progress in core.progress.items():
                if who in nodes and nodes[who].core.term == core.term:
                    assert progress.match_index <= on_disk[who], f"{core.member} overestimates the match index of {who}"
            if before is not None and core.commit_index > before:
                assert core.log.term_of(core.commit_index) == core.term, "an entry of an old term committed by counting"
                holders = [who for who, index in on_disk.items() if index >= core.commit_index]
                assert core.configuration.is_quorum(holders), "committed without a majority of disks"
        self._commit_index_max = max(self._commit_index_max, core.commit_index)

    def _matched(self, leader: RaftCore, disk: Disk) -> int:
        """Return the index up to which a disk matches the leader's log. A snapshot always matches."""
        log = leader.log
        index = min(disk.last_index, log.last_index)
        while index > disk.snapshot_index:
            # Entries that the leader has compacted were committed.
            term = log.term_of(index) if index >= log.first_index else self._group.history.committed[index].term
            if disk.term_of(index) == term:
                break
            index -= 1
        return max(index, disk.snapshot_index)

    def sent(self, core: RaftCore, message: Message) -> None:
        missing = missing_on_disk(self._group.nodes[core.member].disk, core, message)
        assert not missing, f"{message} is sent, although {missing}"

    def read_begun(self, core: RaftCore) -> int:
        return self._commit_index_max

    def read_served(self, core: RaftCore, start: int, index: int) -> None:
        assert index >= start, f"a stale read at {index}, but {start} was committed before"


class Group(CoreGroup):
    """Replicas 1 to `size`. Those that are `absent` run, but are not in the first configuration."""

    def __init__(
        self,
        size: int,
        draw: Callable[[int], int] = lambda n: 0,
        learners: Iterable[int] = (),
        absent: Iterable[int] = (),
    ) -> None:
        learning = members(*learners)
        configuration = Configuration(members(*range(1, size + 1)) - learning - members(*absent), learning)
        super().__init__(size, configuration, draw, BOUNDS, DiskChecks(self), begin())

    def load(self, number: int, terms: Iterable[int], term: int = 0, voted_for: Member | None = None) -> Node:
        """Start a node with a log whose entries have these terms, as in the figures of the paper."""
        disk = self[number].disk
        disk.log = [entry(index, each) for index, each in enumerate(terms, 1)]
        disk.hard_state = HardState(max([term, *(each.term for each in disk.log)]), voted_for)
        return self.restart(number)

    def run(self, times: int, reaches: Callable[[Message], bool] = lambda message: True) -> None:
        """Tick all members, and after each tick deliver the messages that `reaches` accepts."""
        for _ in range(times):
            self.tick()
            self.settle(reaches)

    def sent(self, kind: type[Message], to: int | None = None) -> list[Any]:
        """Return the in-flight messages of one kind, optionally filtered by recipient."""
        return [
            message
            for message in self.network
            if isinstance(message, kind) and (to is None or message.to.replica == to)
        ]


def without(*isolated: int) -> Callable[[Message], bool]:
    """Return a `reaches` predicate that isolates these members."""
    return lambda message: message.sender.replica not in isolated and message.to.replica not in isolated


def vote(sender: int, to: int, term: int, last_index: int = 0, last_term: int = 0, transfer: bool = False) -> Message:
    return make_message(Vote, sender, to, term=term, last_index=last_index, last_term=last_term, transfer=transfer)


def pre_vote(sender: int, to: int, term: int, last_index: int = 0, last_term: int = 0) -> Message:
    return make_message(
        PreVote, sender, to, term=term, campaign_term=term + 1, last_index=last_index, last_term=last_term
    )
