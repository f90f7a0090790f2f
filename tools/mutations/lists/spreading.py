"""Mutations of the preferred leaders, and of the split keys that `--like` chooses."""

from tools.mutations.mutation import ByTitle

BALANCER, SPLITS = "server/balancer.py", "machine/backup_splits.py"
LEADERS: ByTitle = {
    "leaders that move needlessly, or spread unevenly": [
        (
            "two leaders hand over in a circle",
            BALANCER,
            [("preferred[: preferred.index(core.member.replica)]", "preferred")],
        ),
        (
            "a replica that has just started takes over",
            BALANCER,
            [("is_steady = self._clock.seconds() >= self._steady_at", "is_steady = True")],
        ),
        ("a restart between two checks is missed", BALANCER, [("self._host.links.incoming.get(member)", "None")]),
        ("a leader hands over during a backup", BALANCER, [("len(self._backups) or ", "")]),
        ("the operator's choice is undone", BALANCER, [(" + PINNED_SECONDS", "")]),
        (
            "an unreachable replica takes over",
            "manager/registrar.py",
            [("if not (is_missed and each == successor)", "")],
        ),
        (
            "one machine inherits all partitions of another",
            "manager/preferred_leaders.py",
            [("min(rest, key=leaders.__getitem__)", "rest[0] if chosen else min(rest, key=leaders.__getitem__)")],
        ),
    ],
}
LIKE: ByTitle = {
    "split keys that do not fit a backup": [
        ("fewer keys than partitions", SPLITS, [("if count < partitions:", "if False:")]),
        ("a split at the marker of a restore", SPLITS, [(" if not key.startswith(RESTORING_PREFIX)", "")]),
        ("the groups are taken to be in key order", SPLITS, [("    sample.sort()", "    pass")]),
    ],
}
