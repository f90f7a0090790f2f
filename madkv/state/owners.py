"""The owners of sessions, leases and prepared transactions. No I/O.

From format level 5, a session that is opened over TLS belongs to the name in the certificate. Leases and prepared
transactions take the owner of their session. Everything else has the empty owner.
"""

from madkv.model.rights import Rights, Row, Table

OPERATORS = b"operator"
"""The owner that all operators and nodes share."""
_PROGRAM = b"client/"


def owner_of(rights: Rights) -> bytes:
    """Return the owner of what a client with a certificate and these rights creates."""
    return _PROGRAM + rights.program.encode() if rights.program else OPERATORS


def checked_owner(owner: bytes) -> bytes:
    """Return a stored owner, which may be empty. Raises ValueError if it is malformed."""
    if owner not in (b"", OPERATORS) and (not _program(owner) or b"\0" in owner):
        raise ValueError(f"the owner {owner[:40]!r} is malformed")
    return owner


def _program(owner: bytes) -> str:
    return owner.removeprefix(_PROGRAM).decode() if owner.startswith(_PROGRAM) else ""


def is_limited(table: Table, owner: bytes) -> bool:
    """Return whether an owner is a program that may not write every key."""
    name = _program(owner)
    return bool(name) and not table.rights_of_program(name).is_unlimited


def loses_sessions(before: Table, after: Table, owner: bytes) -> bool:
    """Return whether a new table closes an owner's sessions. Replicas apply this rule, so it must never change.

    Any change of the owner's rights closes them, even one that only adds a right. All attempts of a write in one
    session then meet the same rights. So a write that was denied cannot take effect through a delayed copy, and one
    that has taken effect is never reported as denied.
    """
    if not owner:  # It may be any program's session, and nothing would protect its writes and leases from the others.
        return (before.is_closed, before.programs) != (after.is_closed, after.programs)
    if not (name := _program(owner)):
        return False
    had, has = before.rights_of_program(name), after.rights_of_program(name)
    if (had.readable, had.writable) != (has.readable, has.writable):
        return True
    old, new = before.programs.get(name, Row()), after.programs.get(name, Row())
    # A group may skip versions of the table. It may thus never see the program as revoked, but only a later table in
    # which the program was invited again. The counter and the keys still reveal the revocation.
    return new.revocations > old.revocations or not old.keys <= new.keys
