"""Mutations of how a partition enforces the rights table."""

from tools.mutations.mutation import ByTitle

PERMISSIONS, AUTHORISER = "server/permissions.py", "server/authoriser.py"
GETS, REFUSALS = "server/commands/gets.py", "server/write_refusals.py"
MACHINE, BARRIER = "state/state_machine.py", "server/rights_barrier.py"
NEVER = "if False:"

MUTATIONS: ByTitle = {
    "a call without a check of rights": [
        ("a command without a declared need is served", "rpc/needs.py", [("if command not in NEEDS:", NEVER)]),
        ("any certificate may send operators' commands", "rpc/needs.py", [("if need is Need.OPERATOR:", NEVER)]),
        ("a token is raised without the right", PERMISSIONS, [("kinds.GROUP: _write_all", "kinds.GROUP: _write_key")]),
        (
            "a counter is not checked",
            PERMISSIONS,
            [("if kind > kinds.DELETE or not key", "if kind <= kinds.DELETE and not key")],
        ),
        (
            "a single read is not checked",
            AUTHORISER,
            [("elif not key.startswith(rights.read):", "elif rights.refusal:")],
        ),
        (
            "the keys of a Read are not checked",
            GETS,
            [("if key in denials:", NEVER)],
        ),
        (
            "a program without a row makes backups",
            AUTHORISER,
            [("self.check_command(Need.OPERATOR, codec.BACKUP)", "pass")],
        ),
    ],
    "a part of a transaction that escapes its check": [
        ("a value in a read set escapes", PERMISSIONS, [("if not check.key.startswith(rights.read):", NEVER)]),
        ("a range in a read set escapes", PERMISSIONS, [("may_read_range(check.key, check.before or None)", "read")]),
        ("a later change escapes", PERMISSIONS, [("    for change in changes:\n", "    for change in changes[:1]:\n")]),
    ],
    "a range that reaches beyond its prefix": [
        (
            "a range delete is checked by its start",
            PERMISSIONS,
            [("kinds.RANGE: _write_range", "kinds.RANGE: _write_key")],
        ),
        (
            "a range is read if its start may be",
            PERMISSIONS,
            [("if not rights.may_read_range(start, before):", "if not start.startswith(rights.read):")],
        ),
        (
            "a watch shows the keys between two prefixes",
            "server/watches.py",
            [("entries = authoriser.readable_changes(entries)", "pass")],
        ),
        (
            "a turn covers unreadable keys",
            "server/commands/turns.py",
            [("ranges = self._authoriser.ranges_for_turn(ranges)", "self._authoriser.ranges_for_turn(ranges)")],
        ),
    ],
    "a program that uses what another owns": [
        (
            "another's lease is renewed or revoked",
            PERMISSIONS,
            [("return False if _is_foreign(", "return None if _is_foreign(")],
        ),
        ("a key is attached to another's lease", PERMISSIONS, [("if _is_foreign(rights, fsm, lease):", NEVER)]),
        ("the next lease is guessed", PERMISSIONS, [("return number > leases.token", "return False")]),
        ("another's session is used", PERMISSIONS, [("fsm.owner_of_session(session) == owner_of(rights)", "True")]),
        (
            "another's session is closed",
            AUTHORISER,
            [("self._service.fsm.owner_of_session(session) == owner_of(rights)", "True")],
        ),
        ("another's client id opens its session", AUTHORISER, [("blake2b(client_id + owner,", "blake2b(client_id,")]),
        (
            "another's transaction is resolved",
            MACHINE,
            [("elif not owner or self.prepared.owners.get(transaction) == owner:", "else:")],
        ),
        (
            "another's transaction is resolved one-way",
            "server/txn/resolve.py",
            [("if owner and any(", "if False and any("), ("Settle(steps, owner)", "Settle(steps)")],
        ),
        (
            "a PREPARE fences another's write",
            MACHINE,
            [('if owner and self._sessions.owner_of(session) not in (b"", owner):', NEVER)],
        ),
        (
            "recovery aborts another's transaction",
            "server/txn/recovery.py",
            [("Settle(batch, owner)", "Settle(batch)")],
        ),
        ("a session from before owners stays open", "state/owners.py", [("if not owner:  #", "if False:  #")]),
        ("a lock in a lost prefix is renewed", PERMISSIONS, [("RENEW: _renew", "RENEW: _own_lease")]),
        (
            "a restart forgets the owner of a lease",
            "state/leases.py",
            [("lease.expiry_ms) + lease.owner", "lease.expiry_ms)")],
        ),
    ],
    "replicas with different rights": [
        (
            "replicas check writes when they apply them",
            MACHINE,
            [
                (
                    "        if kind not in BASIC_KINDS:\n",
                    '        if not key.startswith(self.rights.rights_of_program("web").write):\n            return Locked(LOCKED)\n        if kind not in BASIC_KINDS:\n',
                )
            ],
        ),
        ("a restart forgets the table", MACHINE, [("if self._rights_changed:", NEVER)]),
        (
            "an older table replaces a newer one",
            MACHINE,
            [("if operation.table.version > self.rights.version:", "if True:")],
        ),
    ],
    "a right that outlasts its revocation": [
        (
            "an open connection keeps its rights",
            "rpc/authoriser.py",
            [("if table is not self._table:", "if self._table is None:")],
        ),
        ("a waiting watch outlasts its right", MACHINE, [("self.history.added(None)  # waiting", "pass  # waiting")]),
        ("a backup outlasts its right", "server/backups.py", [("            backup.check()\n", "")]),
        (
            "a waiting write outlasts its right",
            "server/writing.py",
            [("if (busy := self._authoriser.recheck(writes)) is None:", "if (busy := None) is None:")],
        ),
        (
            "a write is proposed behind the table",
            BARRIER,
            [("if term is None or self._proposed or", "if term is None or")],
        ),
        (
            "a new leader decides by an old table",
            BARRIER,
            [(" or replica.core.log.term_of(replica.last_applied) != term", "")],
        ),
        (
            "a new partition serves before it has the table",
            "server/serving.py",
            [
                (
                    "has_rights = self._update_rights(assignment)\n",
                    "has_rights = self._fsm.ownership.epoch and self._update_rights(assignment)\n",
                ),
                ("self._update_rights(assignment)  #", "True  #"),
            ],
        ),
    ],
    "a denial that harms or misleads": [
        ("one denied key fails its whole Read", GETS, [("len(keys), authorise=each_key,", "len(keys),")]),
        (
            "one denied key fails its whole Write",
            REFUSALS,
            [("[ASK_AGAIN if refusal is None else refusal for", "[refusal or refusals[0] for")],
        ),
        ("get_many across two prefixes is denied", PERMISSIONS, [("and spans_keys and start", "and False and start")]),
        ("a position passes withheld changes", PERMISSIONS, [(" and not request.wants_versions", "")]),
        (
            "the retry of an executed write is denied",
            PERMISSIONS,
            [("is_known = session in (0, NO_SESSION)", "is_known = True")],
        ),
        (
            "a session outlasts a right",
            "state/owners.py",
            [("(had.readable, had.writable) != (has.readable, has.writable)", "False")],
        ),
        (
            "a delayed copy of a denied write passes",
            "state/owners.py",
            [
                (
                    "!= (has.readable, has.writable)",
                    "!= (has.readable, has.writable) and not set(had.write) < set(has.write)",
                )
            ],
        ),
        (
            "a deposed leader denies a write",
            REFUSALS,
            [("if (error := self._client_map.lost_leadership(read)) is None:", "if (error := None) is None:")],
        ),
        (
            "a revoked holder's lock ends early",
            MACHINE,
            [
                (
                    "                self.rights, self._rights_changed = operation.table, True\n",
                    "                self.rights, self._rights_changed = operation.table, True\n                for number in set(self.leases.attached.values()):\n                    self.leases.revoke(number)\n",
                )
            ],
        ),
    ],
}
