"""Mutations of how declared programs enrol, and of what their declarations do to the rights table."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "an enrolment without the program's secret": [
        ("a proof without its role", "pki/declarations.py", [('role + b"".join(', 'b"".join(')]),
        ("a proof of the CA alone", "pki/declarations.py", [("for each in keys)", "for each in keys[2:])")]),
        ("one secret for two programs", "pki/declarations.py", [('        holders[text] = f"program {name}"\n', "")]),
        (
            "a machine that need not prove itself",
            "machine/certificates/enrol_program.py",
            [("if not secret.is_proved(proof, MACHINE, (mine, theirs, authority.public_key())):", "if False:")],
        ),
        (
            "a program that need not prove itself",
            "machine/certificates/enrol_service.py",
            [(" if each.secret.is_proved(proof, PROGRAM, keys)]", "][:1]")],
        ),
    ],
    "a declaration that undoes an operator's change": [
        (
            "a revoked key listed again",
            "operate/security/declare.py",
            [
                (
                    "if name not in table.declared and key not in table.declared.values():\n        table",
                    "if True:\n        table",
                )
            ],
        ),
        (
            "one machine widens a declared program",
            "operate/security/declare.py",
            [("if is_agreed or row.rights.includes(given.rights) else", "if True else")],
        ),
        (
            "a declared row deleted",
            "operate/security/prune.py",
            [("if declared := set(names).intersection(table.declared):", "if declared := set():")],
        ),
    ],
}
