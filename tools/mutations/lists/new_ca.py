"""Mutations of how a store replaces its CA, and shuts out former machines."""

from tools.mutations.mutation import ByTitle

FAULT = "        if identity.programs or identity.key == self._own.key or self.table.admits(identity):\n"
LISTED = "        self.authoriser.check_listed(self._ca.listed_machines())\n"

MUTATIONS: ByTitle = {
    "a former machine that keeps its access": [
        ("any CA of the store counts for nodes", "rpc/node_trust.py", [(FAULT, "        if True:\n")]),
        (
            "open connections survive a new CA",
            "rpc/node_trust.py",
            [("if self.fault(transport.identity):", "if False:")],
        ),
        (
            "a removed machine's requests get the grace period",
            "rpc/node_trust.py",
            [("if is_needed and self.is", "if self.is")],
        ),
        (
            "only incoming connections checked",
            "rpc/tls.py",
            [("self.trust = credentials.trust", "self.trust = NodeTrust() if is_client else credentials.trust")],
        ),
        (
            "a replayed table brings a key back",
            "pki/rotation.py",
            [("if table.version <= saved.version:", "if False:")],
        ),
        ("--refresh trusts any CA", "pki/refresh.py", [(" or not _descends(newest, links, trusted)", "")]),
        (
            "a removal with an outdated table",
            "manager/placement.py",
            [("if operation.table.version > self.rights.version:", "if True:")],
        ),
        ("a machine that is off is not named", "operate/security/new_ca.py", [("in sorted(off - warned):", "in ():")]),
    ],
    "a new CA that shuts out those who stay": [
        (
            "a removed voter cut off at once",
            "rpc/node_trust.py",
            [("if is_needed and self.is", "if False and self.is")],
        ),
        ("only the newest link shown", "pki/machine_certificates.py", [("[ca, *reversed(links), ca]", "[ca]")]),
        (
            "a new CA unlists a machine that has just joined",
            "operate/security/new_ca.py",
            [("admin.survey().statuses", "admin.cluster_status.statuses")],
        ),
        (
            "a CA whose key is lost cannot be replaced",
            "operate/security/new_ca.py",
            [("    if not held:", "    if known and known[-1] not in held.values():")],
        ),
    ],
    "the key of a new CA in the wrong hands": [
        ("the key of the CA given to an unlisted operator", "manager/service.py", [(LISTED, "")]),
        (
            "a machine's invitation outlives its CA",
            "pki/rotation.py",
            [("        _void_invitations_of_machines(directory)\n", "")],
        ),
        (
            "the new key created on the machine that is removed",
            "operate/security/new_ca.py",
            [("_ready_table(admin, disk)", '_ready_table(admin, b"")')],
        ),
    ],
}
