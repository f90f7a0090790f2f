"""Liveness and readiness of real replicas, with disks and peers controlled by the test."""

from typing import Any

from twisted.internet.task import Clock

from madkv.limits import READY_LAG_ENTRIES_MAX
from madkv.monitor.daemon import NodeInternals
from madkv.monitor.probes import not_ready, probe_body, process_not_ready, unhealthy
from madkv.raft.bounds import ELECTION_TICKS, SLOW_TICKS_MAX
from madkv.raft.configuration import Configuration
from tests.replica.stepped import ELECTION_TICKS_MAX, ReplicaTestCase, SteppedReplica, put
from tools.fixtures.servers import server_factory


class ProbesTest(ReplicaTestCase):
    """A group of three replicas, each behind a service."""

    def setUp(self) -> None:
        self.ranges: list[Any] = [["", None]]
        self.waiting = ""

    def internals(self, machine: SteppedReplica) -> NodeInternals:
        def status() -> dict[str, Any]:
            return {"role": machine.replica.core.role.value, "ranges": self.ranges, "waiting": self.waiting}

        service = server_factory(Clock(), machine.replica, b"s0.0", b"", status)
        return NodeInternals(service, machine.replica)

    def test_not_ready_before_start(self) -> None:
        internals = NodeInternals(server_factory(Clock(), None, b"s0", b""))
        self.assertEqual(unhealthy(internals), [])
        (reason,) = not_ready(internals)
        self.assertIn("it is starting", reason)

    def test_leader_and_followers_serve(self) -> None:
        group = self.make(3)
        group.elect(0)
        group.tick(2)
        for machine in group.machines:
            self.assertEqual((unhealthy(self.internals(machine)), not_ready(self.internals(machine))), ([], []))

    def test_a_follower_that_knows_no_leader_is_healthy_but_not_ready(self) -> None:
        group = self.make(3)
        group.elect(0)
        group.tick(2)
        group.isolated = {2}
        group.tick(ELECTION_TICKS_MAX)
        internals = self.internals(group.machines[2])
        self.assertEqual(unhealthy(internals), [], "the process is well")
        self.assertEqual(not_ready(internals), ["it knows no leader of its group"])

    def test_a_follower_of_a_silent_leader_is_not_ready(self) -> None:
        group = self.make(3)
        group.elect(0)
        group.tick(2)
        core = group.machines[2].replica.core
        core.elapsed = ELECTION_TICKS
        (reason,) = not_ready(self.internals(group.machines[2]))
        self.assertIn("it has not heard of its leader for", reason)

    def test_a_replica_that_lags_too_far_is_not_ready(self) -> None:
        group = self.make(3)
        group.elect(0)
        group.tick(2)
        core = group.machines[2].replica.core
        core._following.leader_commit_index = core.applied_index + READY_LAG_ENTRIES_MAX
        self.assertEqual(not_ready(self.internals(group.machines[2])), [])
        core._following.leader_commit_index += 1
        self.assertEqual(
            not_ready(self.internals(group.machines[2])), ["it is 10,001 entries behind: it is catching up"]
        )

    def test_a_server_is_not_ready_while_it_owns_no_keys_and_bootstrap_is_pending(self) -> None:
        group = self.make(1)
        group.tick()
        self.ranges = []
        for self.waiting in ("waiting for s0.1", "for s0.1"):  # A manager may report either form.
            self.assertEqual(
                not_ready(self.internals(group.machines[0])),
                ["its group owns no keys", "the cluster is waiting for s0.1"],
            )

    def test_a_stalled_disk_makes_a_node_unhealthy_and_not_ready(self) -> None:
        group = self.make(3)
        leader = group.elect(0)
        group.tick(2)
        leader.disk.is_fast = False
        leader.propose(put(b"k", b"v"))
        group.tick(SLOW_TICKS_MAX)
        internals = self.internals(leader)
        self.assertEqual(unhealthy(internals), [], "it may only be slow")
        group.tick(2)
        (reason,) = unhealthy(internals)
        self.assertRegex(reason, r"the disk has done nothing for 12\.\d s")
        self.assertIn(reason, not_ready(internals))
        body = probe_body(internals, "s0.0", [reason])
        self.assertEqual((body["node"], body["ok"], body["reasons"]), ("s0.0", False, [reason]))

    def test_a_machine_needs_a_ready_server_of_every_partition(self) -> None:
        group = self.make(1)
        group.tick()
        slots: dict[str, Any] = dict.fromkeys(("m.0", "m.1", "s0.0", "s0.1", "s1.0", "s1.1"))

        def node(name: bytes, replica: Any, **status: Any) -> NodeInternals:
            return NodeInternals(server_factory(Clock(), replica, name, b"", lambda: status), replica)

        replica = group.machines[0].replica
        first, manager = node(b"s0.1", replica), node(b"m.1", replica, nodes=slots)
        self.assertEqual(process_not_ready([first, node(b"s1.1", replica), manager]), [])
        self.assertEqual(process_not_ready([first, manager]), ["it runs without s1.1, whose directory is missing"])
        self.assertEqual(
            process_not_ready([first, node(b"s1.1", None), manager]),
            ["s1.1: it is starting, and waits for other nodes"],
        )
        self.assertEqual(process_not_ready([manager]), [], "a separate manager hosts no servers")

    def test_a_machine_needs_the_vote_of_its_manager(self) -> None:
        group = self.make(3)
        group.elect(0)
        group.tick(2)
        server, replica = self.internals(group.machines[0]), group.machines[1].replica
        status: dict[str, Any] = {}
        manager = NodeInternals(server_factory(Clock(), replica, b"m.0", b"", lambda: status), replica)
        self.assertEqual(process_not_ready([server, manager]), [])
        own, voters = frozenset([replica.core.member]), replica.core.configuration.voters
        learning = Configuration(voters - own, own)
        for configuration in (learning.enter_joint(voters), learning):
            replica.core.configuration, replica.core.is_voter = configuration, own <= configuration.voters
            self.assertEqual(process_not_ready([server, manager]), ["m.0: its disk has no vote yet: it is catching up"])
        status["standby"] = True
        self.assertEqual(process_not_ready([server, manager]), [])
