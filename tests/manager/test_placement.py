"""The managers' state machine: accepted and rejected operations, error messages, and key ownership."""

from itertools import permutations

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Rejected
from madkv.limits import PARTITIONS_MAX
from madkv.manager.cluster_state import cluster_id
from madkv.manager.initial_ranges import initial_ranges
from madkv.manager.placement import ClusterFSM
from madkv.manager.slot import Slot
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.state.operations import BootstrapCluster, FillManager, Move, Register, RetireDisk
from madkv.state.session_rows import TIME_KEY
from tests.manager.driven_fsm import DrivenFSM, addresses, disk, managers


class MovesTest(SynchronousTestCase):
    def test_each_move_increments_the_epoch(self) -> None:
        group = DrivenFSM()
        group.register_all(0)
        new, first = ("10.0.0.5", 4777), group.settings.addresses[0, 1]
        for epoch, address in enumerate((new, first, new), 2):
            self.assertIsNone(group.apply(Move(((0, 1, address),))))
            self.assertEqual((group.fsm.epoch, group.fsm.addresses[0, 1]), (epoch, address))
        self.assertIsNone(group.apply(Move(((MANAGERS, 2, ("10.0.0.6", 3666)), (0, 0, ("10.0.0.6", 4777))))))
        found = group.fsm.partition_map()
        self.assertEqual(found.replicas[0], [("10.0.0.6", 4777), new, group.settings.addresses[0, 2]])
        self.assertEqual((found.epoch, group.fsm.ownership_of(0).epoch), (5, 5))

    def test_a_rejected_move_changes_nothing(self) -> None:
        group = DrivenFSM()
        group.register_all(0)
        taken = group.settings.addresses[0, 0]
        for place, address in (
            ((0, 1), taken),
            ((1, 0), ("new", 1)),
            ((MANAGERS, 3), ("new", 1)),
            ((7, 0), ("new", 1)),
        ):
            self.assertIsInstance(group.apply(Move(((*place, address),))), Rejected)
        self.assertEqual((group.fsm.epoch, group.fsm.addresses), (1, group.settings.addresses))


class FoundingTest(SynchronousTestCase):
    def test_operations_before_found_are_rejected(self) -> None:
        fsm = ClusterFSM()
        for index, operation in enumerate(
            (Register(0, 0, disk("a"), ()), RetireDisk(0, 0), FillManager(0, disk("a"))), 1
        ):
            self.assertIsInstance(fsm.apply(index, 0, operation), Rejected)
        self.assertIsNone(fsm.founded)
        self.assertEqual(fsm.epoch, 0)

    def test_found_takes_effect_once(self) -> None:
        group = DrivenFSM()
        other = BootstrapCluster(group.settings, managers(1), initial_ranges(2))
        self.assertIsNone(group.apply(other))  # proposing the same settings again is idempotent
        self.assertEqual(group.fsm.founded, group.found)
        different = BootstrapCluster(Settings(1, addresses(2)), managers(3), initial_ranges(2))
        self.assertEqual(
            group.refused(group.apply(different)), "this cluster was bootstrapped with --server-rf 3, not 1"
        )
        self.assertEqual(group.fsm.founded, group.found)

    def test_found_registers_the_managers(self) -> None:
        group = DrivenFSM()
        self.assertEqual(group.fsm.wanted(MANAGERS), managers(3))
        self.assertEqual(group.fsm.first_configurations, {MANAGERS: managers(3)})
        self.assertEqual(group.fsm.cluster, cluster_id(managers(3)))

    def test_another_set_of_disks_is_another_cluster(self) -> None:
        self.assertNotEqual(cluster_id(managers(3)), cluster_id(managers(1)))
        self.assertRegex(cluster_id(managers(3)), r"\A[0-9a-f]{16}\Z")


class RegistrationTest(SynchronousTestCase):
    def test_the_first_configuration_is_fixed_once_all_have_registered(self) -> None:
        group = DrivenFSM()
        for replica in (2, 0):
            self.assertIsNone(group.register(0, replica))
            self.assertNotIn(0, group.fsm.first_configurations)
        self.assertIsNone(group.register(0, 1))
        first = Configuration(frozenset(Member(replica, disk(f"0.{replica}")) for replica in range(3)))
        self.assertEqual(group.fsm.first_configurations[0], first)
        self.assertEqual(group.fsm.wanted(0), first)
        self.assertNotIn(1, group.fsm.first_configurations)

    def test_registration_is_idempotent(self) -> None:
        group = DrivenFSM()
        group.register_all(0)
        rows = dict(group.rows)
        self.assertIsNone(group.register(0, 1))
        self.assertEqual(group.rows, rows)

    def test_an_unknown_partition_or_replica_is_rejected(self) -> None:
        group = DrivenFSM()
        self.assertEqual(
            group.refused(group.register(2, 0)),
            "there is no partition 2: the managers have 6 --servers with --server-rf 3, so partitions are "
            "numbered 0 to 1",
        )
        self.assertEqual(group.refused(group.register(1, 3)), "there is no replica 3: the managers' --server-rf is 3")

    def test_a_different_group_size_is_rejected(self) -> None:
        line = "s0.1 has --peers for 5 replicas; the managers' --server-rf is 3"
        group = DrivenFSM()
        self.assertEqual(group.refused(group.register(0, 1, ports=(1, 2, 3, 4, 5))), line)
        self.assertNotIn((0, 1), group.fsm.slots)

    def test_conflicting_ports_are_rejected(self) -> None:
        group = DrivenFSM()
        self.assertIsNone(group.register(0, 0))
        self.assertEqual(
            group.refused(group.register(0, 1, ports=(3700, 3811, 3702))),
            "s0.1 was started with --p2p-port 3811, s0.0 was registered with port 3701 for s0.1 in --peers",
        )
        # The other partition has its own ports.
        self.assertIsNone(group.register(1, 0, ports=(1, 2, 3)))

    def test_wrong_ports_can_be_corrected(self) -> None:
        """The first server to register had them wrong, and is not bound by its own earlier registration."""
        group = DrivenFSM()
        self.assertIsNone(group.register(0, 0, ports=(1, 2, 3)))
        self.assertIsInstance(group.register(0, 1), Rejected)
        self.assertIsNone(group.register(0, 0))
        self.assertIsNone(group.register(0, 1))

    def test_another_disk_is_rejected(self) -> None:
        group = DrivenFSM()
        group.register_all(0)
        self.assertEqual(
            group.refused(group.register(0, 1, "other")),
            "s0.1 is registered on another disk. Start it on its original directory. "
            "If that disk is permanently lost: "
            "`madkv replace-disk s0.1 --managers …`, then restart this process",
        )
        self.assertEqual(group.fsm.slots[0, 1].disk, disk("0.1"))

    def test_another_disk_for_a_sole_replica_is_rejected(self) -> None:
        group = DrivenFSM(rf=1)
        group.register_all(0)
        self.assertEqual(
            group.refused(group.register(0, 0, "other")),
            "s0 is registered on another disk, which holds its only copy: start it on its original directory",
        )

    def test_missing_servers_are_listed(self) -> None:
        group = DrivenFSM()
        group.register_all(0)
        group.register(1, 1)
        self.assertEqual(group.fsm.missing(), ["s1.0", "s1.2"])
        self.assertEqual(
            group.fsm.waiting_message(),
            "waiting for s1.0, s1.2 (4 of 6 registered): a cluster's first start needs all servers",
        )
        group.register(1, 0)
        group.register(1, 2)
        self.assertIsNone(group.fsm.waiting_message())
        group.apply(RetireDisk(1, 2))
        self.assertEqual(group.fsm.missing(), [], "it has registered before")

    def test_a_long_list_of_missing_servers_is_abbreviated(self) -> None:
        line = DrivenFSM(rf=1, partitions=50).fsm.waiting_message()
        self.assertIn("waiting for s0, s1, s2, s3, s4, s5, s6, s7 and 42 more (0 of 50 registered)", line)


class ReplacementTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.group = DrivenFSM()
        self.group.register_all(0)

    def refusal(self, partition: int, replica: int) -> str:
        return self.group.refused(self.group.apply(RetireDisk(partition, replica)))

    def test_a_slot_passes_from_the_old_disk_to_the_new(self) -> None:
        group, fsm = self.group, self.group.fsm
        first = fsm.first_configurations[0]
        self.assertIsNone(group.apply(RetireDisk(0, 1)))
        self.assertEqual({each.replica for each in fsm.wanted(0).voters}, {0, 2})
        self.assertEqual(
            group.refused(group.register(0, 1)),
            "the disk of s0.1 was retired by replace-disk: start it on an empty directory",
        )
        self.assertIsNone(group.register(0, 1, "new"))
        self.assertEqual(fsm.slots[0, 1], Slot(disk("new"), group.ports, is_catching_up=True))
        self.assertIn(Member(1, disk("new")), fsm.wanted(0).voters)
        self.assertIsInstance(group.register(0, 1), Rejected, "the old one")
        self.assertIsNone(group.register(0, 1, "new", has_vote=True))
        self.assertEqual(fsm.slots[0, 1], Slot(disk("new"), group.ports))
        # The slot does not revert to catching up: a restarting server does not yet know that it is a voter.
        self.assertIsNone(group.register(0, 1, "new"))
        self.assertEqual(fsm.slots[0, 1], Slot(disk("new"), group.ports))
        self.assertEqual(fsm.first_configurations[0], first)

    def test_one_disk_per_group_is_replaced_at_a_time(self) -> None:
        group = self.group
        self.assertIsNone(group.apply(RetireDisk(0, 1)))
        self.assertEqual(self.refusal(0, 2), "replace one disk of a group at a time: s0.1 has no new disk yet")
        self.assertIsNone(group.apply(RetireDisk(0, 1)), "it is idempotent")
        self.assertIsNone(group.register(0, 1, "new"))
        self.assertEqual(self.refusal(0, 2), "replace one disk of a group at a time: s0.1 is still catching up")
        self.assertIsNone(group.register(0, 1, "new", has_vote=True))
        self.assertIsNone(group.apply(RetireDisk(0, 2)))

    def test_a_disk_lost_while_catching_up_can_be_replaced(self) -> None:
        group = self.group
        for name in ("new", "newer"):
            self.assertIsNone(group.apply(RetireDisk(0, 1)))
            self.assertIsNone(group.register(0, 1, name))
        self.assertEqual(group.fsm.slots[0, 1].disk, disk("newer"))

    def test_a_previously_replaced_disk_is_rejected(self) -> None:
        """The old disk's log ends before the replacement, so it alone still believes that it is a voter."""
        group = self.group
        for name, why in (
            ("new", "the disk of s0.1 was retired by replace-disk"),
            ("newer", "this disk of s0.1 has been replaced"),
        ):
            self.assertIsNone(group.apply(RetireDisk(0, 1)))
            refusal = group.refused(group.register(0, 1, has_vote=True))
            self.assertEqual(refusal, f"{why}: start it on an empty directory")
            self.assertIsNone(group.register(0, 1, name))

    def test_other_groups_do_not_wait(self) -> None:
        self.group.register_all(1)
        for partition in (0, 1, MANAGERS):
            self.assertIsNone(self.group.apply(RetireDisk(partition, 1)))

    def test_a_disk_can_be_replaced_before_the_group_starts(self) -> None:
        """The disk holds no data yet, so its replacement is equivalent and joins the first configuration."""
        group = self.group
        group.register(1, 0)
        group.register(1, 1)
        self.assertIsNone(group.apply(RetireDisk(1, 1)))
        self.assertEqual(group.fsm.missing(), ["s1.1", "s1.2"])
        self.assertIsNone(group.register(1, 1, "new"))
        self.assertIsNone(group.register(1, 2))
        self.assertIn(Member(1, disk("new")), group.fsm.first_configurations[1].voters)

    def test_unknown_unregistered_and_sole_replicas_cannot_be_replaced(self) -> None:
        self.assertEqual(self.refusal(1, 1), "s1.1 has never registered: it needs no replacement, just start it")
        for partition, replica in ((2, 0), (0, 3), (MANAGERS, 3)):
            self.assertEqual(self.refusal(partition, replica), "this cluster has no such node")
        self.group = DrivenFSM(rf=1, manager_count=1)
        self.group.register_all(0)
        for partition, name in ((0, "s0"), (MANAGERS, "m")):
            self.assertEqual(
                self.refusal(partition, 0),
                f"{name} has no other replica to get its data from: its disk cannot be replaced",
            )

    def test_a_manager_disk_can_be_replaced(self) -> None:
        group, fsm = self.group, self.group.fsm
        self.assertIn("m.1 is registered on another disk", group.refused(group.apply(FillManager(1, disk("n")))))
        self.assertIsNone(group.apply(RetireDisk(MANAGERS, 1)))
        self.assertEqual({each.replica for each in fsm.wanted(MANAGERS).voters}, {0, 2})
        self.assertIsNone(group.apply(FillManager(1, disk("n"))))
        self.assertEqual(self.refusal(MANAGERS, 2), "replace one disk of a group at a time: m.1 is still catching up")
        self.assertIsNone(group.apply(FillManager(1, disk("n"), has_vote=True)))
        self.assertIsNone(group.apply(RetireDisk(MANAGERS, 2)))
        self.assertIn("there is no manager 3", group.refused(group.apply(FillManager(3, disk("n")))))
        self.assertEqual(fsm.cluster, cluster_id(managers(3)), "the cluster id is unchanged")


class RowsTest(SynchronousTestCase):
    def test_malformed_rows_are_rejected(self) -> None:
        group = DrivenFSM()
        good = dict(group.rows)
        for key, row in ((b"x", b""), (b"s", b""), (b"f", good[TIME_KEY]), (b"s\0\0\0\0", b"x"), (b"c\0\0", b"x")):
            self.assertRaises(ValueError, ClusterFSM().restore, {**good, key: row}.items(), 1)

    def test_registration_order_does_not_matter(self) -> None:
        """The state is the same for every registration order."""
        states = []
        for order in permutations(range(3)):
            group = DrivenFSM(partitions=1)
            for replica in order:
                group.register(0, replica)
            states.append(group.rows)
        self.assertTrue(all(rows == states[0] for rows in states))

    def test_entries_must_be_consecutive(self) -> None:
        group = DrivenFSM()
        self.assertRaises(AssertionError, group.fsm.skip, 3)
        self.assertIsNone(group.fsm.misplaced(b"any key"))


# --- The map ----------------------------------------------------------------------------------------------------------


@pytest.mark.gate
@given(st.integers(1, PARTITIONS_MAX), st.data())
@settings(max_examples=50)
def test_ownership_matches_the_partition_map(partitions: int, data: st.DataObject) -> None:
    group = DrivenFSM(rf=1, partitions=partitions)
    found = group.fsm.partition_map()
    assert (found.epoch, found.cluster) == (1, cluster_id(managers(3)))
    assert [place for places in found.replicas for place in places] == list(group.settings.servers)
    key = data.draw(st.binary(max_size=20) | st.sampled_from([b"usertable_user7", b"us", b"zz", *found.starts]))
    owners = [number for number in range(partitions) if group.fsm.ownership_of(number).range_of(key) is not None]
    assert owners == [found.partition_of(key)]
    assert group.fsm.ownership_of(0).epoch == 1


def test_a_cluster_keeps_its_initial_ranges() -> None:
    """The ranges may have been computed by another version of MadKV."""
    group = DrivenFSM(partitions=2)
    cut = ((b"", 1), (b"old", 0))
    founded = ClusterFSM()
    founded.apply(1, 0, attrs.evolve(group.found, ranges=cut))
    again = ClusterFSM()
    again.restore([(key, row) for key, row in founded.take_changes().items() if row is not None], 1)
    partition_map = again.partition_map()
    assert (partition_map.starts, partition_map.owners) == ([b"", b"old"], [1, 0])


# --- Names ------------------------------------------------------------------------------------------------------------


def test_a_sole_replica_is_named_after_its_group() -> None:
    group = DrivenFSM(rf=1, manager_count=1)
    assert (group.fsm.name_of(1, 0), group.fsm.name_of(MANAGERS, 0)) == ("s1", "m")


class SlotTest(SynchronousTestCase):
    def test_the_encoding_is_canonical(self) -> None:
        row = Slot(disk("d"), (1, 2), True, False).encode()
        self.assertEqual(Slot.decode(row), Slot(disk("d"), (1, 2), True, False))
        for wrong in (row[:16] + b"\2" + row[17:], row[:17] + b"\xff" + row[18:], row[:-1], row + b"x", b""):
            self.assertRaises(ValueError, Slot.decode, wrong)
