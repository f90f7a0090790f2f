"""Mutations of how machines and clients enrol in a cluster."""

from tools.mutations.mutation import Mutation

SHOWN = "    chain = fetch_chain(address, mine)\n"
SENT = """    write_durably(staging / f"{CA}.pem", chain[-1].public_bytes(Encoding.PEM).decode())
    ask_machine(address, mine, codec.CERTIFY, codec.fields(password=invitation.password, machine=is_machine))
"""
PAST = "self.wrappedProtocol = self._protocol"

MUTATIONS: list[Mutation] = [
    (
        "a replica accepted with the certificate of another one",
        "node/peer_port.py",
        [("    check_claim(certified, other)\n", "")],
    ),
    (
        "a server registered with the certificate of another one",
        "manager/service.py",
        [("        self.authoriser.check_registration(partition, replica)\n", "")],
    ),
    ("any certificate may join", "manager/machine_handlers.py", [('        check(f"m.{number}")\n', "")]),
    (
        "an invitation that stays new",
        "pki/invitations.py",
        [("        attrs.evolve(invitation, key=key_hash).write(path)\n", "        pass\n")],
    ),
    ("an invitation without an end", "pki/invitations.py", [("if invitation.ends < time.time():", "if False:")]),
    ("TLS lost with its directory", "machine/decision.py", [("if had is not TLSMode.OFF:", "if False:")]),
    (
        "a silent peer taken for an empty one",
        "machine/decision.py",
        [("if answer.peer in (Peer.SILENT, Peer.INCOMPATIBLE):", "if False:")],
    ),
    ("the fingerprint checked after the answer", "machine/enrol.py", [(SHOWN, SHOWN + SENT)]),
    (
        "newcomers reach the nodes",
        "rpc/tls.py",
        [("self.wrappedProtocol = self.factory.enrol_factory.buildProtocol(self.getPeer())", PAST)],
    ),
]
