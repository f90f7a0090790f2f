"""Mutations that each remove one branch that replays old log entries with their old outcomes.

Such a branch looks like dead code in a group at the latest level. tests/released/old_logs.toml has a log for each.
"""

from tools.mutations.mutation import ByTitle

EXECUTOR = "state/executor.py"
CLUSTER_STATE = "manager/cluster_state.py"

MUTATIONS: ByTitle = {
    "an old entry that is replayed with a new outcome": [
        (
            "a lease has a home below level 6",
            EXECUTOR,
            [("home = key if ", "home = key if True or ")],
        ),
        (
            "a granted lease expires in steps below level 5",
            EXECUTOR,
            [("(value), now_ms, self.level >= STEPPED_EXPIRY_LEVEL,", "(value), now_ms, True,")],
        ),
        (
            "a renewed lease expires in steps below level 5",
            EXECUTOR,
            [("renew(number, now_ms, self.level >= STEPPED_EXPIRY_LEVEL,", "renew(number, now_ms, True,")],
        ),
        (
            "a TTL is an indexed deadline below level 5",
            EXECUTOR,
            [("if self.level >= EXPIRY_LEVEL:", "if True:")],
        ),
        (
            "KEPT keeps a key's lease below level 4",
            EXECUTOR,
            [(" and self.level >= KEEP_LEASE_LEVEL", "")],
        ),
        (
            "an attached key does not count again below level 4",
            EXECUTOR,
            [("self.level < REATTACH_LEVEL or ", "")],
        ),
        (
            "the ports of a formed group are not checked below level 4",
            CLUSTER_STATE,
            [("self.level >= MACHINES_LEVEL and ", "")],
        ),
        (
            "nodes may share an address below level 4",
            CLUSTER_STATE,
            [("self.level < MACHINES_LEVEL or ", "")],
        ),
        (
            "a forced new cluster records former addresses below level 5",
            "manager/placement.py",
            [(" if self.level >= FORMER_ADDRESSES_LEVEL else []", "")],
        ),
        (
            "a session records InvalidArgument for kinds below 14",
            "wire/writes.py",
            [("if self.level >= _RECORDS_INVALID_LEVEL else", "if True else")],
        ),
    ],
}
