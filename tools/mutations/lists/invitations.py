"""Mutations of how machines and clients enrol in a cluster."""

from tools.mutations.mutation import ByTitle

SHOWN = "    chain = fetch_chain(address, mine)\n"
SENT = """    write_durably(staging / f"{CA}.pem", chain[-1].public_bytes(Encoding.PEM).decode())
    ask_machine(address, mine, codec.CERTIFY, codec.fields(password=invitation.password, machine=is_machine))
"""
PAST = "self.wrappedProtocol = self._protocol"

MUTATIONS: ByTitle = {
    "a machine that poses as another one": [
        (
            "a replica accepted with the certificate of another one",
            "node/transport/peer_port.py",
            [("    check_claim(certified, other)\n", "")],
        ),
        (
            "a server registered with the certificate of another one",
            "manager/service.py",
            [("self.authoriser.check_registration(*place)\n        self.prioritise", "self.prioritise")],
        ),
    ],
    "a client's certificate that joins as a machine": [
        ("any certificate may join", "manager/machine_handlers.py", [('        check(f"m.{number}")\n', "")])
    ],
    "a secret that works twice": [
        (
            "an invitation that stays new",
            "pki/invitations.py",
            [("        attrs.evolve(invitation, key=key_hash).write(path)\n", "        pass\n")],
        ),
    ],
    "an invitation that has expired": [
        ("an invitation without an end", "pki/invitations.py", [("if invitation.ends < time.time():", "if False:")])
    ],
    "a start that fails open": [
        ("TLS lost with its directory", "machine/decision.py", [("if had is not TLSMode.OFF:", "if False:")]),
        (
            "a silent peer taken for an empty one",
            "machine/decision.py",
            [("if answer.peer in (Peer.SILENT, Peer.INCOMPATIBLE):", "if False:")],
        ),
    ],
    "the secret sent before the fingerprint is checked": [
        ("the fingerprint checked after the answer", "machine/certificates/enrol.py", [(SHOWN, SHOWN + SENT)])
    ],
    "a certificate that no CA has issued": [
        (
            "newcomers reach the nodes",
            "rpc/tls.py",
            [("self.wrappedProtocol = self.factory.enrol_factory.buildProtocol(self.getPeer())", PAST)],
        ),
    ],
}
