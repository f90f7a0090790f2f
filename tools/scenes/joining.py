"""Scenes about machines that join and leave a cluster: their numbers, disk ids and votes."""

import tarfile
from pathlib import Path

from madkv.levels import FLOOR
from madkv.machine.data_directory import DataDirectory
from madkv.machine.force_new_cluster import force_new_cluster
from madkv.manager.placement import ClusterFSM
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.raft.replacement import next_step
from madkv.state.operations import BootstrapCluster, Join, Operation, RaiseLevel, Register, Remove
from madkv.storage.directory.directory import IDENTITY_FILE, Identity
from tools.common.checkout import ROOT
from tools.scenes.sandbox import GuaranteeViolated, Sandbox

JOINED = ROOT / "tests" / "released" / "level4-joined.tar.xz"
"""The data directory of a machine that a second machine has joined."""
DISKS = [bytes((number,)) * 16 for number in range(3)]
MEMBERS = [Member(number, disk) for number, disk in enumerate(DISKS)]


def machines_join(sandbox: Sandbox) -> None:
    """Two machines join a single-machine cluster. Each join is an entry in the managers' log."""
    machine = _bootstrapped()
    for number, disk in enumerate(DISKS[1:], 1):
        machine.apply(3 + number, 0, Join(disk, (f"kv{number}", 3777)))
        sandbox.tell(f"kv{number} joins as number {machine.number_of(disk)}", who="managers")
    for number, disk in enumerate(DISKS[1:], 1):
        if machine.number_of(disk) != number or machine.slots[MANAGERS, number].disk != disk:
            raise GuaranteeViolated(
                "Each machine has a unique number", f"kv{number} has lost its number to another machine"
            )


def group_gets_two_votes(sandbox: Sandbox) -> None:
    """A group grows from one voter to three. One of the two new replicas catches up before the other."""
    now, wanted = Configuration(frozenset(MEMBERS[:1])), Configuration(frozenset(MEMBERS))
    ready: set[Member] = set()
    for member in MEMBERS:
        ready.add(member)
        sandbox.tell(f"replica {member.replica} has all committed entries", who="s0")
        while (step := next_step(now, wanted, ready.__contains__)) is not None:
            before, now = now, step
            new = sorted(now.voters - before.voters)
            sandbox.tell(
                f"voters: {sorted(voter.replica for voter in now.voters)}, learners: {len(now.learners)}", who="s0"
            )
            if not ready.issuperset(new):
                raise GuaranteeViolated(
                    "Only a caught-up replica becomes a voter", f"replica {new[0].replica} lacks entries"
                )
            if len(new) > 1 and not now.is_joint:
                raise GuaranteeViolated(
                    "Majorities of consecutive configurations overlap",
                    "replica 0 alone, and the two others without it, can both commit",
                )


def joining_machine_loses_its_disk(sandbox: Sandbox) -> None:
    """A joining machine loses its disk, and rejoins from the same address."""
    disks = []
    for name in ("first", "second"):
        root: Path = sandbox.path / name
        root.mkdir()
        disks.append(DataDirectory(root).begin_join())
        sandbox.tell(f"joins with the disk id {disks[-1].hex()[:8]}", who="kv1")
    if disks[0] == disks[1]:
        raise GuaranteeViolated("An empty disk is a new member", "the new disk votes with the identity of the lost one")


def last_vote_is_to_leave(sandbox: Sandbox) -> None:
    """The second machine of a cluster is only a learner. The operator removes the first one."""
    machine = _bootstrapped()
    machine.apply(4, 0, Join(DISKS[1], ("kv1", 3777)))
    outcome = machine.apply(5, 0, Remove(DISKS[0]))
    sandbox.tell(f"removing kv0: {'done' if outcome is None else outcome!s}", who="managers")
    if not machine.wanted(0).voters:
        raise GuaranteeViolated("A group always has a voter", "s0 has no voters left")


def removed_machine_returns(sandbox: Sandbox) -> None:
    """A machine was removed while it was down. It restarts on its old disk, and asks to join."""
    machine = _bootstrapped()
    machine.apply(4, 0, Join(DISKS[1], ("kv1", 3777)))
    machine.apply(5, 0, Remove(DISKS[1]))
    sandbox.tell("kv1 is removed", who="managers")
    outcome = machine.apply(6, 0, Join(DISKS[1], ("kv1", 3777)))
    sandbox.tell(f"kv1 asks to join: {'accepted' if outcome is None else outcome!s}", who="managers")
    if machine.number_of(DISKS[1]) is not None:
        raise GuaranteeViolated("A removed disk never votes", "kv1 is a member again, on the disk with its old votes")


def dead_machine_leaves(sandbox: Sandbox) -> None:
    """One of three voters is dead and is being removed, so the second one is demoted to a learner."""
    now = Configuration(frozenset(MEMBERS))
    wanted, alive = Configuration(frozenset(MEMBERS[:1]), frozenset(MEMBERS[1:2])), MEMBERS[:2]
    while (step := next_step(now, wanted, lambda member: True, (2,))) is not None:
        now = step
        sandbox.tell(f"voters: {sorted(voter.replica for voter in now.voters)}", who="s0")
        if not now.is_quorum(alive):
            raise GuaranteeViolated("The live replicas keep a quorum", "they cannot commit without the dead one")


def copy_goes_on_alone(sandbox: Sandbox) -> None:
    """A cluster's other machine seems lost, so this one forces a new cluster. Later the other one restarts."""
    with tarfile.open(JOINED) as archive:
        archive.extractall(sandbox.path)
    ids = []
    for what in ("the original cluster has", "the forced new cluster has"):
        ids.append(Identity.from_json((sandbox.path / "s0.0" / IDENTITY_FILE).read_text()).cluster)
        sandbox.tell(f"{what} the id {ids[-1]}", who="kv0")
        if len(ids) == 1:
            force_new_cluster(sandbox.path, 0, ("kv0", 3777))
    if ids[0] == ids[1]:
        raise GuaranteeViolated("Cluster ids are unique", "clients and machines confuse the two clusters")


def _bootstrapped() -> ClusterFSM:
    fsm = ClusterFSM()
    founding = BootstrapCluster(Settings(1, (("kv0", 3777),)), Configuration(frozenset(MEMBERS[:1])), ((b"", 0),))
    operations: list[Operation] = [RaiseLevel(FLOOR), founding, Register(0, 0, DISKS[0], ())]
    for index, operation in enumerate(operations, 1):
        fsm.apply(index, 0, operation)
    return fsm


SCRIPTS = (
    machines_join,
    group_gets_two_votes,
    joining_machine_loses_its_disk,
    last_vote_is_to_leave,
    removed_machine_returns,
    dead_machine_leaves,
    copy_goes_on_alone,
)
