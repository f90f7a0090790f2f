"""Enters the programs of `madkv start --program` into the rights table. All calls block.

A declaration changes the table only once, when the store first sees its name. The table remembers that for good, so no
restart undoes `madkv allow` or `madkv revoke`, and of several machines' declarations the first one counts.
"""

from functools import partial
from pathlib import Path

import attrs

from madkv.errors import Busy, Rejected, Unauthorized
from madkv.model.rights import Row, Table
from madkv.operate.security import rights
from madkv.pki.declarations import Declaration

_NEW_NAME = "declare it under a new name, with a new secret"


def declared(name: str, given: Row, key: bytes, table: Table) -> Table:
    """Record a program's first declaration, create its row if it has none, and list its key unless it is revoked."""
    if name in table.declared or key in table.declared.values():
        return table
    table = attrs.evolve(table, declared={**table.declared, name: key})
    row = table.programs.get(name, given)
    return table if row.is_revoked else rights.allowed(name, row, [key], table)


def refusal(name: str, key: bytes, table: Table) -> str:
    """Return why the program with this declaration gets no certificate; empty if it does."""
    if other := next((each for each, its in table.declared.items() if its == key and each != name), None):
        return f"program {name} has the secret with which {other} was declared: give it a new secret"
    if table.declared.get(name) != key:
        return f"program {name} was first declared with another secret: put that back, or {_NEW_NAME}"
    if key not in table.programs.get(name, Row()).keys:
        return f"program {name} was revoked, and its secret stays void: {_NEW_NAME}"
    return ""


def difference(program: Declaration, table: Table) -> str:
    """Return how a declaration differs from what is in force; empty if it does not, or is not in the table yet.

    The line is for Status, and so names no prefix.
    """
    name, key = program.name, program.secret.key_hash
    if name not in table.declared and key not in table.declared.values():
        return ""
    if why := refusal(name, key, table):
        return why
    row = table.programs[name]
    if (row.read, row.write) == (program.rights.read, program.rights.write):
        return ""
    return f"program {name} is declared with other rights than it has: correct its --program, or use `madkv allow`"


def declare(root: Path, program: Declaration, seconds_max: float) -> Row:
    """Put a declaration into force in every group of the store in `root`, and return the program's row.

    Raises Unauthorized if the table refuses the program, and other MadKVErrors and OSError.
    """
    admin, name, key = rights.admin_client_in(root), program.name, program.secret.key_hash
    # A program may be waiting while the store is founded. A table that preceded the store's first would leave it open.
    if admin.cluster_status.partition_map is None:
        raise Busy("the managers have no partition map yet")
    current = rights.read(admin, seconds_max)
    if not current.is_supported:  # A certificate would give the program all keys.
        raise Rejected("declared programs need access control: upgrade all machines, and run `madkv finish-upgrade`")
    table = current.table
    if name not in table.declared:
        table = rights.commit(admin, partial(declared, name, program.rights, key), seconds_max)
    if why := refusal(name, key, table):
        raise Unauthorized(why)
    rights.await_groups(admin, table.version, seconds_max)
    return table.programs[name]
