"""The replicas, clients and faults of one session. Equal sessions have equal runs."""

from typing import Any

import attrs

from madkv.errors import MadKVError, Refused
from madkv.raft.bounds import Bounds
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.replica.interfaces import Tuning
from madkv.replica.replica import Replica
from madkv.wire.writes import PUT, single
from tools.lab.network import SlowNetwork
from tools.lab.session import BadSession, Session, Step
from tools.linearizability.history import Operation
from tools.sim.group import Group, Machine
from tools.sim.world import World
from tools.trace.events import Kind, Story
from tools.trace.promises import judge
from tools.trace.recorder import Recorder
from tools.trace.wording import answer_text, call_text

KEY = b"x"
DISK_SECONDS_MIN, DISK_SECONDS_MAX = 0.01, 0.02
TUNING = Tuning(tick_seconds=0.1, broadcast_after_seconds=0.001, bounds=Bounds(append_entries=1))
"""Each entry is sent to all replicas at once, in a message of its own, as a reader of the paper expects."""
FOR_EVER_SECONDS = 1e6


class Server(Machine):
    """A machine with the name that it has in the paper."""

    def __str__(self) -> str:
        return f"S{self.number + 1}"


class Servers(Group):
    """The group of the laboratory."""

    def _machine(self, number: int) -> Machine:
        return Server(self, number)


@attrs.define
class Call:
    """A client's call at one replica. `told` is what the client has heard."""

    operation: Operation
    machine: Machine
    told: str = ""
    is_refused: bool = False


class Lab:
    """Replays a session, and can go on with a later part of it."""

    def __init__(self, session: Session) -> None:
        self.session = attrs.evolve(session, steps=(), ends_ms=0)
        """What has been replayed."""
        self.world = World(session.seed, clock_error=0.0)
        self.network = SlowNetwork(self.world)
        self.group = Servers(self.world, self.network, session.replicas, TUNING)
        self.groups = [self.group]
        self.history: list[Operation] = []
        self.calls: list[Call] = []
        self.broken: Exception | None = None
        """What a check has found, or the mistake itself."""
        self._recorder = Recorder(self)
        self.story = self._recorder.story
        for machine in self.group.machines:
            machine.disk.delay_min, machine.disk.delay_max = DISK_SECONDS_MIN, DISK_SECONDS_MAX
            machine.start()
        self.group.check()
        self.go_on(session)

    def go_on(self, session: Session) -> None:
        """Replay what comes after the part that has been replayed. Raises BadSession for an impossible step.

        If the code of the replicas has a mistake that breaks a promise, the replay ends there.
        """
        assert session.continues(self.session)
        try:
            if self.broken is None:
                self._replay(session)
        except BadSession:
            raise
        except Exception as error:
            self.broken = error
        self.session = session

    def _replay(self, session: Session) -> None:
        for number, step in enumerate(session.steps[len(self.session.steps) :], len(self.session.steps) + 1):
            self._run_until(step.at_ms)
            try:
                self._do(step)
            except BadSession as error:
                raise BadSession(f"step {number}, {step.does}: {error}") from None
            self.group.check()
        self._run_until(session.ends_ms)

    def name(self, member: Member) -> str:
        """Return the name of a member."""
        return str(self.group.machines[member.replica])

    def end(self) -> Story:
        """Return the story of the session. The lab cannot go on after this."""
        self.history += [call.operation for call in self.calls if not call.is_refused]
        story = self._recorder.end()
        if self.broken is not None:
            judge(story, self.broken, self.history)
        return story

    def _run_until(self, at_ms: int) -> None:
        world, ends = self.world, at_ms / 1000
        while (next_at := world.next_at) is not None and next_at <= ends:
            world.step()
            self.group.check()
        world.now = ends

    # --- Steps ------------------------------------------------------------------------------------------------------

    def _do(self, step: Step) -> None:
        if step.does in ("drop", "delay"):
            self._change_message(step.does, step.numbers[0])
            return
        machine, *others = (self.group.machines[number - 1] for number in step.numbers)
        match step.does:
            case "cut" | "mend":
                self._change_link(machine, others[0], is_cut=step.does == "cut")
            case "write" | "read":
                self._call(machine, is_write=step.does == "write")
            case "restart":
                if machine.replica is not None:
                    raise BadSession(f"{machine} runs")
                machine.start()
            case _:
                if machine.replica is None:
                    raise BadSession(f"{machine} does not run")
                self._harm(machine, machine.replica, step.does)

    def _harm(self, machine: Machine, replica: Replica, does: str) -> None:
        note = self.world.note
        match does:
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
                machine.disk.hang(FOR_EVER_SECONDS)
            case "free disk":
                note("disk goes on", lambda: str(machine))
                machine.disk.go_on()
            case "time out":
                note("timed out", lambda: str(machine))
                machine.touch()
                replica.core.elapsed = 0
                replica.core.campaign()
                replica._wake()

    def _change_link(self, one: Machine, other: Machine, *, is_cut: bool) -> None:
        self.network.change_link(one.number, other.number, is_cut=is_cut)
        if is_cut:
            self.world.note("cut between", lambda: f"{one} and {other}")
        else:
            self.world.note("network mended", lambda: f"between {one} and {other}")

    def _change_message(self, does: str, number: int) -> None:
        flight = self.network.flight(number)
        if does == "drop":
            flight.is_lost = True
        else:
            self.network.delay(flight)
        sender = flight.arrow.sent.lane
        where = f"from {sender.name if sender else ''} to {flight.arrow.to.name}"
        self.world.note(
            "message lost" if does == "drop" else "message late", lambda: f"{where}: {flight.arrow.sent.text}"
        )

    # --- Clients ----------------------------------------------------------------------------------------------------

    def _call(self, machine: Machine, *, is_write: bool) -> None:
        """Let a new client call a replica. Each write has another value."""
        number = len(self.calls)
        value = b"%d" % (number + 1) if is_write else None
        call = Call(Operation(number, "PUT" if is_write else "GET", KEY, value, self.world.now_ns, None), machine)
        self.calls.append(call)

        def answer(result: Any) -> None:
            self.network.send(machine.number, -1 - number, lambda: self._told(call, result))

        def ask() -> None:
            machine.touch()
            if machine.replica is None:
                return
            if value is None:
                machine.replica.read(KEY, lambda read: answer(read if isinstance(read, MadKVError) else read.get(KEY)))
            else:
                machine.replica.propose(single(PUT, KEY, value), answer)

        self.network.send(-1 - number, machine.number, ask)

    def _told(self, call: Call, result: Any) -> None:
        if isinstance(result, Refused):
            call.is_refused, call.told = True, f"refused: {call.machine} does not lead"
            lane = self._recorder.client(call.operation.client)
            self.story.add(lane, Kind.CALL, f"{call_text(call.operation)} is {call.told}")
        elif isinstance(result, MadKVError):
            call.told = str(result)
        else:
            is_write = isinstance(result, list)
            result = result[0] if is_write else result
            call.operation = attrs.evolve(call.operation, returned_ns=self.world.now_ns, result=result)
            call.told = "done" if is_write else answer_text(call.operation)


def core_of(machine: Machine) -> RaftCore | None:
    """Return the Raft core that runs there, if one does."""
    return None if machine.replica is None else machine.replica.core
