"""Mutations of the server side of two-phase commit: MUTATIONS break its safety, and STARVATION its liveness."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "half a transaction across partitions": [
        (
            "a part that ends by a time-out",
            "server/txn/recovery.py",
            [
                (
                    "answers = await self._others.settle(partition, [(QUERY_STATUS, each) for each in transactions], owner)",
                    "answers = b'\\0'",
                )
            ],
        ),
        (
            "a question that leaves no trace",
            "state/sessions.py",
            [('        self.record(index, session, sequence, b"", outcome)  # the request may have any key\n', "")],
        ),
        (
            "a decision forgotten before all parts have ended",
            "server/txn/recovery.py",
            [("if resolved.issuperset(self._prepared.commit_records.get(commit_id, ())):", "if resolved:")],
        ),
        (
            "a decision dropped with its session",
            "state/state_machine.py",
            [
                (
                    "            self._sessions.close(operation.session)\n",
                    "            self._sessions.close(operation.session)\n"
                    "            for each in [each for each in self.prepared.commit_records if each[0] == operation.session]:\n"
                    "                self.prepared.forget(each)\n",
                )
            ],
        ),
        (
            "parts that a restart loses",
            "state/prepared.py",
            [("                prepared._lock(txn, len(row))\n", "")],
        ),
        (
            "a commit refused outside the log",
            "server/txn/admission.py",
            [
                (
                    "Clearance((kind, sequence, routed_by, conflicting(kind, value, found[0])))",
                    "Clearance(write, encode_verdict(Verdict(conflict=found[0])))",
                )
            ],
        ),
        (
            "parts found by their client",
            "state/prepared.py",
            [
                (
                    "        txn = self.transactions.pop(transaction, None)\n",
                    "        transaction = next((each for each in self.transactions if each[:2] == transaction[:2]), transaction)\n"
                    "        txn = self.transactions.pop(transaction, None)\n",
                )
            ],
        ),
    ],
    "a lock of a transaction across partitions that does not hold": [
        (
            "reads that ignore locks",
            "server/txn/lock_waits.py",
            [("            raise Blocked(transaction, ranges)\n", "            pass\n")],
        ),
        (
            "writes that ignore locks",
            "state/state_machine.py",
            [("if self.prepared.transactions and", "if not self.prepared.transactions and")],
        ),
        (
            "checks that are not locked",
            "state/prepared.py",
            [
                (
                    "                self._readers.setdefault(check.key, []).append(transaction)\n",
                    "                pass\n",
                )
            ],
        ),
        (
            "ranges that are not locked",
            "state/prepared.py",
            [
                (
                    "                self._ranges.append((check.key, check.before, transaction))\n",
                    "                pass\n",
                )
            ],
        ),
        (
            "a lock that expires while a transaction has read it",
            "state/executor.py",
            [("return bool(self.prepared.transactions) and self.prepared.holder_of(key) is not None", "return False")],
        ),
    ],
}

STARVATION: ByTitle = {
    "a call that starves": [
        (
            "prepares that overtake a waiting write",
            "server/txn/admission.py",
            [("locks.claimed(uncovered) or ", "")],
        ),
        (
            "a commit that bypasses turns",
            "server/txn/admission.py",
            [("Clearance((kind, sequence, routed_by, conflicting(kind, value, found[0])))", "Clearance(write)")],
        ),
        ("an expiry that bypasses turns", "server/expirer.py", [("if found is None:", "if True:")]),
    ],
}
