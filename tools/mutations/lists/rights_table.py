"""Mutations of how the rights table is edited, stored and distributed."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "a revoked key that works again": [
        ("an open store deletes revoked rows", "operate/security/prune.py", [("if not table.is_closed:", "if False:")]),
        (
            "a deleted row leaves its invitations",
            "operate/security/prune.py",
            [("in machines if names else ():", "in ():")],
        ),
        (
            "a revoked key redeems its invitation again",
            "operate/security/rights.py",
            [("row.keys.difference(keys), revocations=row.revocations + 1)", "row.keys.difference(keys))")],
        ),
        (
            "a revocation keeps the keys for the next invitation",
            "operate/security/rights.py",
            [("Row(revocations=row.revocations + 1)", "Row(keys=row.keys, revocations=row.revocations + 1)")],
        ),
        (
            "an open store compares no keys after a revocation",
            "model/rights.py",
            [("(self.is_closed or row.revocations > 0)", "self.is_closed")],
        ),
        (
            "an invitation outlives a revocation",
            "operate/security/rights.py",
            [("if row.is_revoked or row.revocations != (revocations or 0):", "if row.is_revoked:")],
        ),
        (
            "an old file undoes a revocation",
            "operate/security/rights_file.py",
            [(" or row.revocations < current.revocations:", ":")],
        ),
        (
            "closing lists a revoked key that is still connected",
            "operate/security/access.py",
            [(" if not table.rights_of_program(name, key).refusal]", "]")],
        ),
        (
            "a forced cluster takes the manager's older table",
            "machine/force_new_cluster.py",
            [("if newest.version >= fsm.rights.version and newest != fsm.rights:", "if False:")],
        ),
    ],
    "a change of rights that is lost, late or too wide": [
        (
            "a further invitation gives all keys",
            "operate/security/rights.py",
            [("rights = row_to_keep(name, table)", 'rights = Row(write=(b"",))')],
        ),
        (
            "an edit overwrites a concurrent one",
            "manager/placement.py",
            [("if table.version > self.rights.version:", "if table.version >= self.rights.version:")],
        ),
        (
            "the managers' snapshot lacks the table",
            "manager/placement.py",
            [("self.rights, self._changed[_RIGHTS_KEY] = table, table.encode()", "self.rights = table")],
        ),
        (
            "a command returns before the groups have the table",
            "server/serving.py",
            [("if (applied := self.service.table().version) < version:", "if (applied := version) < version:")],
        ),
        (
            "a new store begins open",
            "manager/rights_keeper.py",
            [("return self._has_tls and not self.state.rights.is_closed", "return False")],
        ),
    ],
}
