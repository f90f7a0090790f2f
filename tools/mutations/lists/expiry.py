"""Mutations of TTLs at format level 5. The simulator's first seeds catch each of them."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a TTL lost in a crash": [
        (
            "a restart forgets which keys have a TTL",
            "state/expiry.py",
            [("        if state != self._stored:\n", "        if self.watermark_ms != self._stored[1]:\n")],
        ),
        (
            "the sweep does not resume after a restart",
            "state/expiry.py",
            [("        self._seek(cursor)\n        self.on_earlier()\n\n\n", "        self._seek(_END)\n\n\n")],
        ),
    ],
    "a transaction that misses a changed TTL": [
        (
            "replicas do not validate a TTL that was read",
            "state/executor.py",
            [("holds = check.holds_for_number(self.deadline_of(check.key))", "holds = True")],
        ),
        (
            "the client omits a TTL from the read set",
            "client/coordination/transactions.py",
            [("rw_sets[group_of(key)][0].deadline_check(key, encoded_deadline(info))", "pass")],
        ),
    ],
    "a key that a transaction uses without its value": [
        (
            "replicas do not validate that a key exists",
            "state/executor.py",
            [("holds = self._exists(check.key)", "holds = True")],
        ),
        (
            "replicas do not validate the keys of a range",
            "state/executor.py",
            [("holds = check.holds_for_pairs(pairs)", "holds = check.is_keys_only or check.holds_for_pairs(pairs)")],
        ),
        (
            "a change of only the TTL empties the value",
            "state/executor.py",
            [("            if value is SAME_VALUE:\n", "            if False:\n")],
        ),
    ],
    "a TTL that ends early or late": [
        (
            "the watermark runs ahead of group time",
            "state/expiry.py",
            [
                (
                    "self.next_deadline_ms = None if cursor == _END else _deadline_of(cursor)",
                    "self.next_deadline_ms = None if cursor == _END else _deadline_of(cursor) - 200",
                ),
                (
                    "self.watermark_ms = max(self.watermark_ms, watermark_ms)",
                    "self.watermark_ms = max(self.watermark_ms, watermark_ms + 200)",
                ),
            ],
        ),
        (
            "an earlier deadline survives a new TTL",
            "state/expiry.py",
            [
                (
                    "            index.delete(_BY_DEADLINE + old.to_bytes(8) + name)\n            self.count -= 1\n",
                    "            if not deadline:\n                index.delete(_BY_DEADLINE + old.to_bytes(8) + name)\n                self.count -= 1\n",
                )
            ],
        ),
        (
            "the leader hides keys twice a second",
            "server/expirer.py",
            [("INTERVAL_SECONDS = 0.025", "INTERVAL_SECONDS = 0.5")],
        ),
    ],
    "an expired key that reappears": [
        (
            "a write revives a hidden key",
            "state/executor.py",
            [
                (
                    "            if self.expiry.is_hidden(key):\n                self.expiry.replace(key, NO_TTL)\n",
                    "",
                )
            ],
        ),
        (
            "a watch misses keys that expire in bulk",
            "state/state_machine.py",
            [("                self.history.clear(index, self.leases.token)\n", "                pass\n")],
        ),
        (
            "scans see hidden keys",
            "state/visible.py",
            [("yield from _masked(walk, self._is_hidden)", "yield from walk")],
        ),
    ],
}
