"""Mutations of the rebuild of a damaged replica. Scenes on simulated machines must catch them."""

from tools.mutations.mutation import ByTitle

HEALER, REBUILDS, STATE = "node/healer.py", "manager/rebuilds.py", "manager/cluster_state.py"
MUTATIONS: ByTitle = {
    "a rebuild that endangers the data or the group": [
        ("a store is discarded before its group has removed it", REBUILDS, [("first if has_left else None", "first")]),
        (
            "the new store has the old disk id",
            "storage/directory/rebuild_record.py",
            [("directory.renew(record.new)", "directory.renew(record.old)")],
        ),
        (
            "two replicas are rebuilt at once",
            STATE,
            [("        self.check_one_at_a_time(partition, rebuild.replica)\n", "")],
        ),
        ("a slot that holds another disk id is retired", STATE, [(" or slot.disk != rebuild.disk:", ":")]),
        ("the other copies are not compared", HEALER, [("while self._compared_to is not None:", "while False:")]),
        ("a replica that its group needs is retired", REBUILDS, [("why_needed(node, intact)", "None")]),
        (
            "a second rebuild within a day",
            "node/bad_disk.py",
            [("abs(found_at - record.at) < REBUILD_SECONDS", "False")],
        ),
        (
            "a leader hands over during a snapshot",
            "server/balancer.py",
            [(' or self._host.replica.counted["snapshots_under_way"]', "")],
        ),
    ],
}
