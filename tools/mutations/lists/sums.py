"""Mutations that each leave out one verification of the tables' sums."""

from tools.mutations.mutation import ByTitle

SNAPSHOTS, BACKUPS, VERIFIER = "storage/stored_snapshots.py", "server/backups.py", "replica/integrity/verifier.py"
BOTH_TABLES = "for table in PAIRS, SESSIONS:"

IN_PROCESS: ByTitle = {
    "a copy that is trusted without a verification of its sums": [
        (
            "a snapshot does not verify the pairs",
            SNAPSHOTS,
            [("records(state[each])", "records(state[each], bytes(each == PAIRS))")],
        ),
        (
            "a snapshot does not verify the sessions",
            SNAPSHOTS,
            [("records(state[each])", "records(state[each], bytes(each == SESSIONS))")],
        ),
        (
            "a backup does not verify the pairs",
            "storage/durable_reads.py",
            [("records(self._pairs, start)", "records(self._pairs, start or bytes(1))")],
        ),
        ("a backup does not verify the deadlines", BACKUPS, [("host.storage.audit(SESSIONS)", "Audit(SESSIONS)")]),
        ("a backup stops before the unpurged pairs", BACKUPS, [("    if is_whole:", "    if False:")]),
        ("check verifies no sum", "storage/offline/check.py", [("self._check_sum(name, sums)", "pass")]),
        ("compact verifies no sum", "operate/compact.py", [(BOTH_TABLES, "for table in ():")]),
        ("the scrub verifies no sum", "replica/integrity/scrub.py", [("self._storage.audit(table)", "Audit(table)")]),
        ("a retirement does not wait for the leader", "manager/rebuilds.py", [(" and not has_source:", " and False:")]),
    ],
}
SPLITS: ByTitle = {
    "a copy that is trusted without a verification of its sums": [
        ("the pairs are not verified", VERIFIER, [(BOTH_TABLES, "for table in [SESSIONS]:")]),
        ("the sessions are not verified", VERIFIER, [(BOTH_TABLES, "for table in [PAIRS]:")]),
    ],
}
RETIREMENTS: ByTitle = {
    "a copy that is trusted without a verification of its sums": [
        (
            "the leader does not verify itself",
            VERIFIER,
            [("await self.verify()\n                self.verified_for", "self.verified_for")],
        ),
    ],
}
