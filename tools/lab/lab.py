"""Deterministically replays a session's faults, client requests and membership changes on simulated replicas."""

from typing import Any

import attrs

from madkv.errors import MadKVError, Refused
from madkv.raft.bounds import ELECTION_TICKS, Bounds
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.replica.interfaces import Tuning
from madkv.replica.replica import Replica
from madkv.wire.writes import PUT, single
from tools.lab.journal import Journal
from tools.lab.membership import VoterChange
from tools.lab.network import SlowNetwork
from tools.lab.session import SECONDS_MAX, BadSession, Session, Step
from tools.linearizability.history import Operation
from tools.sim.group import Group, SimulatedReplica
from tools.sim.trace.describe import answer_text, call_text
from tools.sim.trace.events import Kind, Trace
from tools.sim.trace.recorder import Recorder
from tools.sim.trace.violations import judge
from tools.sim.world import World

KEY = b"x"
DISK_SECONDS_MIN, DISK_SECONDS_MAX = 0.01, 0.02
TUNING = Tuning(tick_seconds=0.1, broadcast_after_seconds=0.001, bounds=Bounds(append_entries=1))
"""Each entry is broadcast immediately, in a message of its own, as a reader of the Raft paper expects."""
COMPACTING = attrs.evolve(TUNING, flush_writes=2, log_entries_kept=2, restart_ticks=ELECTION_TICKS)
"""Keeps only the last few entries, even if a follower that has been down for a second needs older ones."""
FOREVER_SECONDS = 1e6
SEEK_MS_MAX = 5000
"""How far `Lab.seek` advances if no event occurs."""


class Server(SimulatedReplica):
    """A machine named as in the Raft paper: S1, S2 and so on."""

    def __str__(self) -> str:
        return f"S{self.number + 1}"


class Servers(Group):
    """The laboratory's Raft group."""

    def _machine(self, number: int) -> SimulatedReplica:
        return Server(self, number)


@attrs.define
class ClientRequest:
    """A client's request to one replica. `response` is empty until the client receives one."""

    operation: Operation
    machine: SimulatedReplica
    response: str = ""
    is_refused: bool = False
    has_arrived: bool = False
    replica: Replica | None = None
    """The process that received the request, or None if the machine was down. A restart creates another one."""
    is_response_sent: bool = False

    def __str__(self) -> str:
        return f"{call_text(self.operation)} at {self.machine}"


class Lab:
    """A simulated run of a session. `advance` and `seek` extend it."""

    def __init__(self, session: Session) -> None:
        self.session = attrs.evolve(session, steps=(), ends_ms=0)
        """The part of the session that has been replayed so far."""
        self.world = World(session.seed, clock_error=0.0)
        self.network = SlowNetwork(self.world)
        self.group = Servers(self.world, self.network, session.replicas, COMPACTING if session.compaction else TUNING)
        self.group.skips_migration = True
        self.groups = [self.group]
        self.configuration = self.group.first_configuration
        """The membership according to the most recent leader."""
        self.history: list[Operation] = []
        self.requests: list[ClientRequest] = []
        self.changes: list[VoterChange] = []
        """The latest membership change, and earlier ones that are still in progress."""
        self.failure: Exception | None = None
        """The invariant violation, or the exception in a replica, that stopped the run."""
        self._recorder = Recorder(self)
        self.trace = self._recorder.trace
        self.journal = Journal(self.world, self.trace)
        for machine in self.group.machines:
            machine.disk.delay_min, machine.disk.delay_max = DISK_SECONDS_MIN, DISK_SECONDS_MAX
            machine.start()
        self._check()
        self.advance(session)

    def advance(self, session: Session) -> None:
        """Replay the rest of a session that extends this run. Raises BadSession for an impossible step.

        If a bug in the replicas violates an invariant, the run stops there and `failure` and `trace.violation` are set.
        """
        assert session.continues(self.session)
        try:
            if self.failure is None:
                self._replay(session)
        except BadSession:
            raise
        except Exception as error:
            self.failure = error
            judge(self._end_trace(), error, self.history)
        self.session = session

    def seek(self, session: Session, *, milestones_only: bool) -> None:
        """Advance to the next journal entry, or the next milestone, but not past a step that `session` has recorded."""
        now_ms, known = self.session.ends_ms, len(self.journal.entries)
        next_step_ms = next((step.at_ms for step in session.steps if step.at_ms > now_ms), SECONDS_MAX * 1000)
        for at_ms in range(now_ms + 1, min(now_ms + SEEK_MS_MAX, next_step_ms) + 1):
            self.advance(session.until(at_ms))
            if self.failure or any(new.is_milestone or not milestones_only for new in self.journal.entries[known:]):
                return

    def name(self, member: Member) -> str:
        """Return the name of a member."""
        return str(self.group.machines[member.replica])

    def finish(self) -> Trace:
        """Return the trace of the session. The run cannot be extended afterwards."""
        return self._end_trace() if self.failure is None else self.trace

    def _end_trace(self) -> Trace:
        self.history += [request.operation for request in self.requests if not request.is_refused]
        return self._recorder.end()

    def _replay(self, session: Session) -> None:
        for number, step in enumerate(session.steps[len(self.session.steps) :], len(self.session.steps) + 1):
            self._run_until(step.at_ms)
            try:
                self._apply(step)
            except BadSession as error:
                raise BadSession(f"step {number}, {step.action}: {error}") from None
            self._check()
        self._run_until(session.ends_ms)

    def _run_until(self, at_ms: int) -> None:
        world, deadline = self.world, at_ms / 1000
        while (next_at := world.next_at) is not None and next_at <= deadline:
            world.step()
            self._check()
        world.now = deadline

    def _check(self) -> None:
        """Check the invariants and record what has changed."""
        try:
            self.group.check()
        finally:
            self.journal.update()
        if (leader := self.group.leader) is not None and leader.replica is not None:
            self.configuration = leader.replica.core.configuration
        for change in self.changes:
            if not change.is_over:
                change.update()
                if change.lapse:
                    self.journal.add(change.lapse, is_milestone=True)

    # --- Steps ------------------------------------------------------------------------------------------------------

    def _apply(self, step: Step) -> None:
        if step.action in ("drop", "delay"):
            self._inject_message_fault(step.action, step.arguments[0])
            return
        machine, *others = (self.group.machines[number - 1] for number in step.arguments)
        match step.action:
            case "cut" | "mend":
                self._set_link(machine, others[0], is_down=step.action == "cut")
            case "write" | "read":
                self._request(machine, is_write=step.action == "write")
            case "add voter" | "remove voter":
                begun = VoterChange(self.group, machine, is_added=step.action == "add voter")
                self.changes = [*(change for change in self.changes if not change.is_over), begun]
            case "restart":
                if machine.replica is not None:
                    raise BadSession(f"{machine} is already running")
                machine.start()
            case _:
                if machine.replica is None:
                    raise BadSession(f"{machine} is down")
                self._inject_replica_fault(machine, machine.replica, step.action)

    def _inject_replica_fault(self, machine: SimulatedReplica, replica: Replica, action: str) -> None:
        note = self.world.note
        match action:
            case "crash":
                note("killed", lambda: str(machine))
                machine.disk.end_work(is_done=True)
                machine.crash()
            case "lose power":
                note("crash", lambda: str(machine))
                machine.disk.end_work(is_done=False)
                machine.crash()
            case "hang disk":
                note("disk hangs", lambda: f"{machine} from now on")
                machine.disk.hang(FOREVER_SECONDS)
            case "free disk":
                note("disk goes on", lambda: str(machine))
                machine.disk.resume()
            case "time out":
                note("timed out", lambda: str(machine))
                machine.touch()
                replica.core.elapsed = 0
                replica.core.campaign()
                replica._cycles.wake()

    def _set_link(self, one: SimulatedReplica, other: SimulatedReplica, *, is_down: bool) -> None:
        self.network.set_link(one.number, other.number, is_down=is_down)
        if is_down:
            self.world.note("cut between", lambda: f"{one} and {other}")
        else:
            self.world.note("network mended", lambda: f"between {one} and {other}")

    def _inject_message_fault(self, action: str, number: int) -> None:
        flight = self.network.flight(number)
        if action == "drop":
            flight.is_lost = True
        else:
            self.network.delay(flight)
        sender = flight.arrow.sent.lane
        route = f"from {sender.name if sender else ''} to {flight.arrow.to.name}"
        self.world.note(
            "message lost" if action == "drop" else "message late", lambda: f"{route}: {flight.arrow.sent.text}"
        )

    # --- Clients ----------------------------------------------------------------------------------------------------

    def _request(self, machine: SimulatedReplica, *, is_write: bool) -> None:
        """Send a request from a new client to a replica. Every write has a unique value."""
        number = len(self.requests)
        value = b"%d" % (number + 1) if is_write else None
        operation = Operation(number, "PUT" if is_write else "GET", KEY, value, self.world.now_ns, None)
        request = ClientRequest(operation, machine)
        self.requests.append(request)
        self.journal.add(f"Client sends {request}")

        def respond(result: Any) -> None:
            request.is_response_sent = True
            self.network.send(machine.number, -1 - number, lambda: self._responded(request, result))

        def handle() -> None:
            machine.touch()
            request.has_arrived, request.replica = True, machine.replica
            if machine.replica is None:
                return
            if value is None:
                machine.replica.read(KEY, lambda read: respond(read if isinstance(read, MadKVError) else read.get(KEY)))
            else:
                machine.replica.propose(single(PUT, KEY, value), respond)

        self.network.send(-1 - number, machine.number, handle)

    def _responded(self, request: ClientRequest, result: Any) -> None:
        if isinstance(result, Refused):
            request.is_refused, request.response = True, f"refused: {request.machine} is not the leader"
            lane = self._recorder.client(request.operation.client)
            self.trace.add(lane, Kind.CALL, f"{call_text(request.operation)} is {request.response}")
        elif isinstance(result, MadKVError):
            request.response = str(result)
        else:
            is_write = isinstance(result, list)
            result = result[0] if is_write else result
            request.operation = attrs.evolve(request.operation, returned_ns=self.world.now_ns, result=result)
            request.response = "done" if is_write else answer_text(request.operation)
        self.journal.add(f"Response to {request}: {request.response}", is_milestone=True)


def core_of(machine: SimulatedReplica) -> RaftCore | None:
    """Return the machine's Raft core, or None while it is down."""
    return None if machine.replica is None else machine.replica.core
