"""Records a simulated run without affecting it.

The recorder wraps a few methods of the simulated objects. It draws no random numbers and schedules no calls, so the run
is identical with and without it. `Network.send` reveals each message. The simulator calls `Group.check` after every
step, and the recorder then diffs each replica's state against the previous one. Unrecorded runs pay none of this cost.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import attrs

from madkv.raft.configuration import Member
from madkv.raft.messages import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from madkv.state.operations import Operation, Result
from tools.linearizability.history import Operation as Recorded
from tools.sim.group import Group
from tools.sim.rules.disks import missing_on_disk
from tools.sim.trace.calls import add_calls
from tools.sim.trace.describe import (
    GLOBAL_NOTES,
    IGNORED_NOTES,
    REPLICA_NOTES,
    election_of,
    message_text,
    objection,
    why_handing_over,
)
from tools.sim.trace.events import TRAFFIC, Arrow, Event, Kind, Lane, Trace
from tools.sim.trace.executed import Executed
from tools.sim.trace.replicas import ReplicaRecorder
from tools.sim.world import World

KINDS_OF_NOTES = {
    "snapshots sent": Kind.SNAPSHOT,
    "snapshots installed": Kind.SNAPSHOT,
    "disk replaced": Kind.MEMBERS,
}
"""Event kinds for the notes that are not faults."""


class Observable(Protocol):
    """The parts of a simulation that the recorder observes."""

    world: World
    history: list[Recorded]

    @property
    def groups(self) -> Sequence[Group]:
        """All groups of replicas."""


class Simulation(Observable, Protocol):
    """A simulation that can be run and recorded."""

    def run(self, seed: int) -> Any:
        """Run the simulation. Raises AssertionError if a check fails."""


class Recorder:
    """Records one run as a trace."""

    def __init__(self, simulation: Observable) -> None:
        self._simulation = simulation
        self._clients: dict[int, Lane] = {}
        self.trace = Trace(lambda: simulation.world.now_ns)
        self._groups = [_GroupRecorder(self.trace, group, self.client) for group in simulation.groups]
        simulation.world.heard = self._noted

    @property
    def _replicas(self) -> dict[str, ReplicaRecorder]:
        return {replica.lane.name: replica for group in self._groups for replica in group.replicas}

    def client(self, number: int) -> Lane:
        """Return the lane of a client."""
        return self._clients.setdefault(number, Lane(f"c{number}"))

    def _noted(self, kind: str, text: str) -> None:
        """Add an event for a note from the simulator."""
        subject, _, rest = text.partition(" ")
        if kind in IGNORED_NOTES or rest == f"to {subject}":  # A link from a replica to itself does not matter.
            return
        replica = self._replicas.get(subject.rstrip(":"))
        if kind in REPLICA_NOTES and replica is not None:
            event = self.trace.add(replica.lane, KINDS_OF_NOTES.get(kind, Kind.FAULT), REPLICA_NOTES[kind].format(rest))
            if replica.core is not None:
                replica.cause = event
        else:
            self.trace.add(None, Kind.FAULT, GLOBAL_NOTES.get(kind, f"{kind}: {{}}").format(text).strip())

    def end(self) -> Trace:
        """Return the trace of the finished run, with the client calls from its history."""
        trace = self.trace
        answering = {(arrow.to, event.at_ns): arrow.sent.lane for arrow in trace.arrows for event in arrow.arrivals}
        add_calls(trace, self._simulation.history, self.client, answering)
        trace.lanes = [replica.lane for replica in self._replicas.values()]
        trace.lanes += [self._clients[number] for number in sorted(self._clients)]
        return trace


class _GroupRecorder:
    """Records one group."""

    def __init__(self, trace: Trace, group: Group, client: Callable[[int], Lane]) -> None:
        self._trace = trace
        self._client = client
        self._group = group
        self.lanes: list[Lane] = []
        self.replicas: list[ReplicaRecorder] = []
        self._follow_growth()
        self._objections: dict[tuple[type[Message], Member, Member, int], str] = {}
        """For each pair of members, why the latest vote request should be rejected."""
        self._sent: dict[tuple[int, str], Event] = {}
        """Messages sent in this step. A broadcast is shown as one event."""
        group.network.send = partial(self._send, group.network.send)  # type: ignore[method-assign]
        group.check = partial(self._check, group.check)  # type: ignore[method-assign]
        group.applied = partial(self._applied, group.applied, Executed())  # type: ignore[method-assign]

    def _follow_growth(self) -> None:
        """Add lanes for replicas that have joined since the last call."""
        for machine in self._group.machines[len(self.lanes) :]:
            lane = Lane(str(machine), _group_of(str(machine)))
            self.lanes.append(lane)
            replica = ReplicaRecorder(self._trace, self._group.machines, machine, lane, self.name)
            self.replicas.append(replica)
            machine.start = partial(self._start, replica, machine.start)  # type: ignore[method-assign]

    def name(self, member: Member) -> str:
        """Return a member's lane name, marked if its disk has been replaced."""
        machine = self._group.machines[member.replica]
        return str(machine) if machine.member == member else f"{machine} (former disk)"

    def _lane(self, place: int) -> Lane:
        return self.lanes[place] if place >= 0 else self._client(-1 - place)

    # --- Messages ---------------------------------------------------------------------------------------------------

    def _send(
        self,
        send: Callable[..., None],
        sender: int,
        to: int,
        arrive: Callable[[], None],
        size_bytes: int = 0,
        *,
        may_repeat: bool = True,
    ) -> None:
        """Record and send a message. For peer messages, `arrive` is a partial whose argument is the message."""
        self._follow_growth()
        message = arrive.args[0] if isinstance(arrive, partial) else None
        event = self._event_of(message, sender)
        arrow = Arrow(event, self._lane(to))
        self._trace.arrows.append(arrow)
        send(sender, to, partial(self._arrive, arrow, message, to, arrive), size_bytes, may_repeat=may_repeat)

    def _event_of(self, message: Message | None, sender: int) -> Event:
        """Return the event for sending a message. A broadcast is one event."""
        kind, text, wrong, entries, term = Kind.MESSAGE, "", "", range(0), 0
        if message is None:
            kind, text = Kind.REQUEST, "sends its request" if sender < 0 else "responds to a client"
        elif isinstance(message, VoteReply | PreVoteReply):
            kind, term = Kind.VOTE if message.granted else Kind.WAIT, election_of(message)
            text, wrong = self._describe_vote(message, term)
            if isinstance(message, PreVoteReply):
                term = 0  # A PreVote does not decide the election.
        else:
            kind = Kind.HEARTBEAT if isinstance(message, Heartbeat | HeartbeatReply) else Kind.MESSAGE
            text = message_text(message)
            if isinstance(message, AppendReply):
                entries = range(message.match_index, message.match_index + 1)
        core = self.replicas[sender].core if sender >= 0 else None
        if isinstance(message, TimeoutNow) and core is not None:
            kind = Kind.ROLE
            text = f"hands its leadership to {self.name(message.to)} with TimeoutNow{why_handing_over(core)}"
        if isinstance(message, HeartbeatReply) and core is not None and core.leader != message.to:
            kind, text = Kind.MESSAGE, f"rejects {self.name(message.to)} as leader: it is in term {message.term}"
        if message is not None and core is not None:
            wrong = wrong or missing_on_disk(self._group.machines[sender].disk_image, core, message)
        known = self._sent.get((sender, text))
        if known is None:
            known = self._trace.add(self._lane(sender), kind, text, entries, term, wrong)
            self._sent[sender, text] = known
        return known

    def _describe_vote(self, message: VoteReply | PreVoteReply, term: int) -> tuple[str, str]:
        """Describe a reply to a candidate, and say why the vote should not have been granted, if so."""
        is_pre = isinstance(message, PreVoteReply)
        candidate = self.name(message.to)
        why_not = self._objections.get((type(message), message.sender, message.to, term), "")
        if message.granted:
            return f"{'would vote' if is_pre else 'votes'} for {candidate} in term {term}", why_not
        said = f"would not vote for {candidate}" if is_pre else f"refuses to vote for {candidate}"
        return f"{said} in term {term}" + (f": {why_not}" if why_not else ""), ""

    def _arrive(self, arrow: Arrow, message: Message | None, to: int, arrive: Callable[[], None]) -> None:
        """Record and deliver an arriving message. Nothing is recorded if the receiver is down."""
        replica = self.replicas[to] if to >= 0 else None
        core = replica.core if replica is not None else None
        if replica is not None and core is None:
            arrive()
            return
        event = self._trace.add(arrow.to, arrow.sent.kind if arrow.sent.kind in TRAFFIC else Kind.MESSAGE, "")
        event.source = arrow
        arrow.arrivals.append(event)
        if replica is not None:
            replica.cause = event
        if message is None or replica is None or core is None:
            arrive()
            return
        replica.note_message(message)
        term = core.term
        if isinstance(message, Vote | PreVote):
            answer = VoteReply if isinstance(message, Vote) else PreVoteReply
            # A vote's reply has the voter's term, and may leave after requests for later terms have arrived.
            election = election_of(message) if isinstance(message, PreVote) else max(term, message.term)
            self._objections[answer, core.member, message.sender, election] = objection(core, message, self.name)
        arrive()
        if isinstance(message, Vote) and core.term == term < message.term and core.leader is not None:
            ignored = f"ignores RequestVote from {self.name(message.sender)}: it has recently heard from its leader"
            self._trace.add(arrow.to, Kind.WAIT, f"{ignored}, {self.name(core.leader)}")
        if isinstance(message, Vote) and message.to != core.member:
            text = f"ignores RequestVote from {self.name(message.sender)}: it is addressed to its former disk"
            self._trace.add(arrow.to, Kind.WAIT, text)

    # --- Steps ------------------------------------------------------------------------------------------------------

    def _check(self, check: Callable[[], None]) -> None:
        """Record how the replicas changed during a simulation step."""
        touched = set(self._group.touched)
        try:
            check()
        finally:
            for replica in self.replicas:
                if replica.machine.number in touched or replica.has_restarted:
                    self._record_changes(replica)
                replica.cause = None
            self._sent.clear()

    def _start(self, replica: ReplicaRecorder, start: Callable[[], None]) -> None:
        """Start a replica. If it has stopped in this same step, first record that it was down."""
        if replica.has_restarted:
            self._record_changes(replica)
        replica.cause = None
        start()

    def _record_changes(self, replica: ReplicaRecorder) -> None:
        """Record how a replica changed, ordered before the messages that it sent in this step."""
        events, states = self._trace.events, self._trace.states
        first, states_before = len(events), len(states)
        sent = next((event for event in self._sent.values() if event.lane is replica.lane), None)
        if replica.has_restarted:  # Those messages left before it stopped.
            sent = None
        replica.record_changes()
        change = events[first] if len(events) > first else None
        if len(states) > states_before:
            states[-1] = attrs.evolve(states[-1], since=replica.cause or change or sent)
        if sent is not None and change is not None:
            self._trace.move_before(sent, first)

    def _applied(
        self,
        applied: Callable[..., None],
        executed: Executed,
        index: int,
        time_ms: int,
        operation: Operation,
        outcome: Result,
        by: Member,
    ) -> None:
        """Record any skipped writes of an entry, and check its outcome."""
        for text in executed.refusals(index, operation, outcome):
            self._trace.add(self.lanes[by.replica], Kind.WAIT, text, range(index, index + 1))
        applied(index, time_ms, operation, outcome, by)


def _group_of(name: str) -> str:
    return name.rpartition(".")[0]
