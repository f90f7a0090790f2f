"""A random schedule: a seed determines the order of a group's requests, messages, disk commits, ticks and faults."""

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random

from madkv.raft.bounds import Bounds
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import Role
from madkv.raft.messages import Message
from tools.sim.cores.group import CoreGroup, Node, member
from tools.sim.cores.recovery import check_recovery
from tools.sim.cores.transcript import Transcript
from tools.sim.faults.aim import Aim
from tools.sim.faults.mix import Mix
from tools.sim.group_simulation import Outcome
from tools.sim.rules.prefixes import names
from tools.sim.rules.referee import Referee

SIZES = 1, 2, 3, 3, 3, 3, 4, 4, 5, 5, 7
STEPS = 200, 300, 300, 600
ELECTION_ROUNDS = 5
"""An election takes this many rounds of disk commits and deliveries."""
SMOOTH_ROUNDS = 4
DOUBT_TICKS = 400
"""More ticks than a schedule's faults last."""
REORDER_WINDOW = 20
"""Each delivery picks from this many of the oldest messages."""
MUST_HAPPEN = tuple(
    f"schedule: {each}"
    for each in (
        *(
            "restarts",
            "partitions",
            "stalled disks",
            "delays",
            "aimed faults",
            "timeouts",
            "elections",
            "transfers",
            "overlaps",
        ),
        *("torn commits", "damaged commits"),
        *("changes", "joint changes", "truncations", "compactions", "snapshots installed"),
    )
)


class Schedule:
    """One run."""

    def __init__(self, seed: int, *, is_recorded: bool = False) -> None:
        self._rng = rng = Random(seed)
        size = rng.choice(SIZES)
        voters = [member(number) for number in range(1, size + 1)]
        learners = [voters.pop()] if size > 1 and rng.random() < 0.25 else []
        first = Configuration(frozenset(voters), frozenset(learners))
        self.transcript = Transcript(None if is_recorded else 0)
        count = size + rng.choice((0, 0, 1, 2))  # Further replicas run, and may be added.
        self.group = CoreGroup(count, first, rng.randrange, _draw_bounds(rng), Referee(), self.transcript)
        self._counts: Counter[str] = Counter()
        self._loss = rng.choice((0, 0, 0.02, 0.2))
        self._repeats = rng.choice((0, 0.05, 0.2))
        self._is_ordered = rng.random() < 0.3
        self._disk_speeds = {who: rng.choice((1, 1, 1, 0.3, 0.1)) for who in self.group.nodes}
        self._aim = Aim(rng)
        self._blocked: set[tuple[Member, Member]] = set()
        self._stalled: set[Member] = set()
        self._delayed: list[Message] = []
        self._damaged: Member | None = None  # Damage is to at most one disk.
        self._requests = self._faults = 0

    def run(self, seed: int) -> Outcome:
        """Take the random steps, and then check that the group recovers. Raises AssertionError if a check fails."""
        rng, weights = self._rng, self._weights()
        if rng.random() < 0.8:
            self.group.elect(1)
        for act in rng.choices([*weights], [*weights.values()], k=rng.choice(STEPS)):
            act()
        self._heal()
        self._resume()
        is_damaged = self._damaged is not None and self.group.nodes[self._damaged].disk.doubts_log
        if is_damaged:
            self._replace_leaders()
        check_recovery(self.group, rng, needs_all=is_damaged)
        counts = Counter({f"schedule: {kind}": number for kind, number in self._counts.items() if number})
        return Outcome(seed, self._requests, self._faults, counts)

    def _weights(self) -> dict[Callable[[], None], float]:
        rng = self._rng
        faults = {
            self._restart: 1.5,
            self._damage_a_commit: 1.5,
            self._partition: 1.5,
            self._stall_a_disk: 1,
            self._delay_a_message: 1,
            self._change_connection: 1.5,
            self._time_out: 2,
            self._replace_leader: 2,
            self._transfer: 1,
            self._change_members: 3,
            self._change_voters_jointly: 3,
            self._stop_applying: 0.5,
            self._send_slowly: 1,
            self._aim.arm: 4,
        }
        repairs = {self._heal: 1.5, self._resume: 1.5}
        rate = rng.choice((0.25, 0.5, 1))
        return {act: rate * weight for act, weight in Mix(rng).weigh(faults, repairs).items()} | {
            self._deliver: 40,
            self._write: 22,
            self._tick: rng.choice((3, 6, 20)),
            self._propose: rng.choice((3, 8)),
            self._read: rng.choice((1, 5)),
            self._overlap: rng.choice((0, 5)),
            self._compact: rng.choice((0, 2, 6)),
            self._run_smoothly: rng.choice((0, 1, 2)),
        }

    def _any(self) -> Node:
        return self._rng.choice([*self.group.nodes.values()])

    def _node(self) -> Node:
        """Return a random node, usually a leader."""
        leaders = self.group.leaders
        return self._rng.choice(leaders) if leaders and self._rng.random() < 0.7 else self._any()

    def _after(self, node: Node) -> None:
        """Check a node, and move its messages into the network."""
        node.check()
        is_intact = node.core.member != self._damaged
        assert not (is_intact and node.core.lost_index), "an intact disk was mistaken for a rolled-back one"
        self.group.network += node.drain()
        self.group.history.check([node.core])

    def _note(self, kind: str, node: Node, text: str) -> None:
        self._faults += 1
        self._counts[kind] += 1
        self.transcript.add(node.core, text)

    # --- Ordinary events ----------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Tick most nodes, which simulates clock drift."""
        for node in self.group.nodes.values():
            if self._rng.random() < 0.9:
                node.tick()
                self.group.network += node.drain()

    def _write(self) -> None:
        """Complete the current job on some disks."""
        nodes, speeds = self.group.nodes, self._disk_speeds
        self._complete_commits(node for who, node in nodes.items() if self._rng.random() < speeds[who])

    def _deliver(self) -> None:
        """Deliver, drop or duplicate a few messages."""
        rng, network = self._rng, self.group.network
        for _ in range(rng.choice((1, 4, 10))):
            if not network:
                return
            message = network.pop(0 if self._is_ordered else rng.randrange(min(len(network), REORDER_WINDOW)))
            if rng.random() < self._repeats:
                network.append(message)
            if (message.sender, message.to) in self._blocked or rng.random() < self._loss:
                continue
            log = self.group.nodes[message.to].core.log
            last_index, last_term = log.last_index, log.last_term
            self.group.deliver(message)
            self._counts["truncations"] += log.term_of(last_index) != last_term
            if occasion := self._aim.take(message):
                self._strike(occasion, message)

    def _propose(self) -> None:
        self._propose_at(self._node())

    def _propose_at(self, node: Node) -> None:
        for _ in range(self._rng.choice((1, 1, 5))):
            self._requests += 1
            node.core.propose(b"%d" % self._requests + bytes(self._rng.choice((0, 0, 200))))
        self._after(node)

    def _read(self) -> None:
        node = self._node()
        self._requests += 1
        self.group.read(node.core.member.replica, self._requests)
        self._after(node)

    def _overlap(self) -> None:
        """Start a read round and a batch without waiting for those in flight, as over a long link."""
        node = self._node()
        if (leading := node.core.leading) is not None:
            leading.reads.start_round(overlaps=True)
            if leading.may_extend_batch:
                leading.extend_batch()
                self._counts["overlaps"] += 1
        self._after(node)

    def _compact(self) -> None:
        node = self._node()
        before = node.disk.snapshot_index
        node.compact()
        self._counts["compactions"] += node.disk.snapshot_index > before

    def _run_smoothly(self) -> None:
        """Let the nodes that no fault hinders complete a request, and compact their logs. The others fall behind."""
        group, rng = self.group, self._rng
        self._request_at(self._node())
        for _ in range(SMOOTH_ROUNDS):
            self._complete_commits(group.nodes.values())
            batch, group.network = group.network, []
            for message in batch:
                if (message.sender, message.to) not in self._blocked:
                    group.deliver(message)
        for node in group.nodes.values():
            if rng.random() < 0.5:
                node.compact()

    def _complete_commits(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            if node.is_busy and node.core.member not in self._stalled:
                self._counts["snapshots installed"] += node.is_installing
                node.write()
                self._after(node)

    def _request_at(self, node: Node) -> None:
        """Propose writes, and sometimes a membership change after them."""
        self._propose_at(node)
        if self._rng.random() < 0.3:
            self._change_members_at(node)

    # --- An operator's requests ---------------------------------------------------------------------------------------

    def _change_members(self) -> None:
        self._change_members_at(self._node())

    def _change_members_at(self, node: Node) -> None:
        """Add or remove a voter or a learner."""
        who = self._any().core.member
        configuration = node.core.configuration
        voters, learners = configuration.voters - {who}, configuration.learners - {who}
        match self._rng.randrange(3):
            case 0:
                voters |= {who}
            case 1:
                learners |= {who}
        self._request_change(node, Configuration(voters, learners))

    def _change_voters_jointly(self) -> None:
        """Change to any set of voters, even a disjoint one. Sometimes ask for that in one step, which is forbidden."""
        rng, node, everyone = self._rng, self._node(), [*self.group.nodes]
        voters = frozenset(rng.sample(everyone, rng.randint(1, len(everyone))))
        at_once = rng.random() < 0.1
        self._request_change(node, Configuration(voters) if at_once else node.core.configuration.enter_joint(voters))

    def _request_change(self, node: Node, configuration: Configuration) -> None:
        """Propose a configuration, either immediately or once its voters have responded."""
        if node.core.leading is None:
            return
        self.transcript.add(node.core, f"is asked to make {names(configuration.voters)} the voters")
        if self._rng.random() < 0.3:
            node.core.leading.request_configuration(configuration)
        elif node.core.leading.propose_configuration(configuration) is not None:
            self._counts["joint changes" if configuration.is_joint else "changes"] += 1
        self._after(node)

    def _transfer(self) -> None:
        node, to = self._node(), self._any().core.member
        if node.core.transfer_leadership(to):
            self._note("transfers", node, f"is asked to transfer its leadership to r{to.replica}")
        self._after(node)

    # --- Faults -------------------------------------------------------------------------------------------------------

    def _strike(self, occasion: str, message: Message) -> None:
        """Inject a fault into the sender or the receiver of a message. Often let an election follow."""
        rng = self._rng
        node = self.group.nodes[rng.choice((message.sender, message.to))]
        self._note("aimed faults", node, f"is struck just after {occasion}")
        rng.choice((self._crash, self._isolate, self._stall, self._delay_messages_of))(node)
        if rng.random() < 0.7:
            self._hold_election(node)

    def _restart(self) -> None:
        """Crash and restart one node or, one time in ten, all of them."""
        for node in [*self.group.nodes.values()] if self._rng.random() < 0.1 else [self._any()]:
            self._crash(node)

    def _crash(self, node: Node) -> None:
        """The commit in progress may have reached the disk."""
        self._note("restarts", node, "loses power")
        if node.writing is not None and self._rng.random() < 0.5:
            node.disk.write(node.writing)
            if node.disk.last_append and self._rng.random() < 0.5:
                self._note("torn commits", node, "has torn its last commit")
                node.disk.lose_last_append()
        self._start_again(node)

    def _start_again(self, node: Node) -> None:
        node.disk.last_append = ()  # A start absorbs the front log.
        self._stalled.discard(node.core.member)
        self.group.restart(node.core.member.replica)

    def _damage_a_commit(self) -> None:
        """Let a node lose its last commit, of which another voter must have a copy. Often let an election follow."""
        node = self._any()
        voter_sets = [voters for _, each in node.core.configurations for voters in each.voter_sets]
        if self._damaged is not None or not node.disk.last_append or min(map(len, voter_sets)) < 2:
            return
        who = self._damaged = node.core.member
        self._note("damaged commits", node, "loses power, and its last commit is damaged")
        node.disk.lose_last_append()
        for messages in self.group.network, self._delayed:  # They would not outlive the restart of a machine.
            messages[:] = [message for message in messages if who not in (message.sender, message.to)]
        self._start_again(node)
        if self._rng.random() < 0.7:
            self._hold_election(self._node())

    def _replace_leaders(self) -> None:
        """Restart all nodes, since a leader never resends entries that were acknowledged. A real store rebuilds."""
        self.group.network.clear()
        for node in [*self.group.nodes.values()]:
            self._start_again(node)

    def _isolate(self, node: Node) -> None:
        self._note("partitions", node, "is isolated")
        who = node.core.member
        self._blocked = {pair for other in self.group.nodes for pair in ((who, other), (other, who))}

    def _partition(self) -> None:
        """Partition the network, symmetrically half of the time."""
        rng, everyone = self._rng, [*self.group.nodes]
        left = rng.sample(everyone, rng.randrange(len(everyone)))
        if rng.random() < 0.5:  # put the leaders in a minority
            left = [node.core.member for node in self.group.leaders] + left[: len(everyone) // 2 - 1]
        right = [who for who in everyone if who not in left]
        sides = rng.choice(([(left, right)], [(right, left)], *[[(left, right), (right, left)]] * 2))
        self._blocked = {(one, other) for senders, receivers in sides for one in senders for other in receivers}
        if self._blocked:
            text = "; ".join(f"{names(senders)} cannot send to {names(receivers)}" for senders, receivers in sides)
            self._note("partitions", self.group.nodes[left[0]], f"is in a partition: {text}")

    def _stall_a_disk(self) -> None:
        self._stall(self._any())

    def _stall(self, node: Node) -> None:
        self._note("stalled disks", node, "has a stalled disk")
        self._stalled.add(node.core.member)

    def _stop_applying(self) -> None:
        node = self._any()
        self._note("slow appliers", node, "stops applying entries")
        node.applies = False

    def _delay_a_message(self) -> None:
        if network := self.group.network:
            self._delayed.append(message := network.pop(self._rng.randrange(len(network))))
            self._note("delays", self.group.nodes[message.sender], f"has its {type(message).__name__} held up")

    def _delay_messages_of(self, node: Node) -> None:
        who, network = node.core.member, self.group.network
        self._note("delays", node, "has all its messages in flight held up")
        self._delayed += [message for message in network if who in (message.sender, message.to)]
        network[:] = [message for message in network if who not in (message.sender, message.to)]

    def _time_out(self) -> None:
        self._campaign(self._any())

    def _campaign(self, candidate: Node) -> None:
        """Let the followers forget their leader, and one node campaign."""
        for node in self.group.nodes.values():
            if node.core.role is not Role.LEADER:
                node.core.leader = None
        self._note("timeouts", candidate, "reaches its election timeout, and no follower hears its leader")
        candidate.core.campaign()
        self._after(candidate)

    def _replace_leader(self) -> None:
        self._hold_election(self._any())

    def _replicate_only_to(self, follower: Node, leader: Node) -> None:
        """Let a leader's last few batches reach a single node. That is how logs come to differ, as in Figure 7."""
        group, who = self.group, follower.core.member
        for _ in range(self._rng.randint(1, 3)):
            self._request_at(leader)
            if leader.core.leading is not None:
                leader.core.leading.extend_batch()
                self._after(leader)
            arriving = [message for message in group.network if message.to == who]
            group.network = [message for message in group.network if message.to != who]
            for message in arriving:
                group.deliver(message)

    def _hold_election(self, absent: Node) -> None:
        """Let a whole election take place, while one node hears nothing of it and all earlier messages wait.

        Random steps rarely complete one before the next fault. A leader takes part only after a restart.
        """
        rng, group = self._rng, self.group
        for leader in group.leaders:
            if rng.random() < 0.5:
                self._replicate_only_to(absent, leader)
            if leader is not absent and rng.random() < 0.6:
                self._crash(leader)
        voters = [node for node in group.nodes.values() if node is not absent and node.core.role is not Role.LEADER]
        if not (candidates := [node for node in voters if node.core.is_voter]):
            return
        waiting, group.network = group.network, []
        self._campaign(candidate := rng.choice(candidates))
        present = {node.core.member for node in voters}
        for _ in range(ELECTION_ROUNDS):
            self._complete_commits(voters)
            batch, group.network = group.network, []
            for message in batch:
                if message.to in present and candidate.core.role is not Role.LEADER:
                    group.deliver(message)
                else:
                    waiting.append(message)
        self._counts["elections"] += candidate.core.role is Role.LEADER
        group.network += waiting
        if candidate.core.role is Role.LEADER and rng.random() < 0.4:  # The new leader moves on without that node.
            self._isolate(absent)
            self._run_smoothly()
            self._heal()

    def _change_connection(self) -> None:
        """Tell a replica that a connection has closed or reopened, preferably its leader's."""
        node = self._any()
        peer, is_open = node.core.leader or self._node().core.member, self._rng.random() < 0.3
        self._note(
            "connections changed", node, f"sees the connection of r{peer.replica} {'open' if is_open else 'close'}"
        )
        (node.core.peer_connected if is_open else node.core.peer_disconnected)(peer)
        self._after(node)

    def _send_slowly(self) -> None:
        """Tell a replica that a part of a message has arrived, however long ago that was sent."""
        node = self._any()
        node.core.peer_is_sending(self._node().core.member)
        self._after(node)

    def _heal(self) -> None:
        if self._blocked:
            self.transcript.add(self.group[1].core, "and all others are connected again")
        self._blocked = set()

    def _resume(self) -> None:
        """Let stalled disks, appliers and held messages go on."""
        self.transcript.add(self.group[1].core, "and all others go on: no disk is stalled, and no message is held")
        self._stalled.clear()
        self.group.network[:0], self._delayed = self._delayed, []
        for node in self.group.nodes.values():
            node.applies = True


def _draw_bounds(rng: Random) -> Bounds:
    """Return limits that a few entries reach."""
    return Bounds(
        append_bytes=rng.choice((200, 600, 5000)),
        append_entries=rng.choice((1, 5, 100)),
        catch_up_bytes=rng.choice((100, 5000)),
        in_flight_bytes=rng.choice((500, 2000, 20_000)),
        ready_bytes=rng.choice((1000, 20_000)),
        ready_entries=rng.choice((7, 100)),
        apply_bytes=rng.choice((200, 600)),
        tail_bytes_kept=rng.choice((0, 1000)),
        doubt_ticks=DOUBT_TICKS,
    )
