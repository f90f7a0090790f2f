"""Mutations of the `madkv start` start-up logic, which the machine simulation alone must catch."""

from tools.mutations.mutation import Mutation

MUTATIONS: list[Mutation] = [
    (
        "a leftover --new founds a second store",
        "machine/decision.py",
        [("    if expected_by:\n", "    if False:\n")],
    ),
    (
        "a new address is not published",
        "manager/registrar.py",
        [("if partition == 0 and request.address != published:", "if False:")],
    ),
    (
        "--alone beside a member that answers",
        "machine/decision.py",
        [("if request.alone and answer.peer is Peer.NODE", "if False and answer.peer is Peer.NODE")],
    ),
]
