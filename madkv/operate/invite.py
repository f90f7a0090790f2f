"""`madkv invite` and `madkv certificates`: the two ways in which a program gets a certificate and a row in the rights
table.
"""

import argparse
import os
from functools import partial
from pathlib import Path

import attrs

from madkv.addresses import parse_address, show_address
from madkv.client.certificates import PLACES
from madkv.console import fail, say, tell
from madkv.errors import InvalidArgument, MadKVError, Rejected
from madkv.local_addresses import advertised
from madkv.operate import rights
from madkv.operate.access import describe, rights_given
from madkv.os_errors import explain_write
from madkv.pki import authority, invitations
from madkv.pki.authority import DIRECTORY, check_client_name
from madkv.pki.identity import identity_in
from madkv.rights import Row, Table
from madkv.storage.directory import ADDRESSES_FILE, READERS_FILE
from madkv.storage.files import is_disk_full, is_locked


def invite(options: argparse.Namespace) -> int:
    """Run `madkv invite`, and return the exit status."""
    places = [options.dir] if options.dir else [Path(place) for place in PLACES]
    root = next((place for place in places if (place / ADDRESSES_FILE).exists()), places[0])
    try:
        given = rights_given(options)
        if options.program:
            check_client_name(options.program)
        elif given is not None:
            raise InvalidArgument("--read and --write are for a program: give its name. A machine may do everything")
        if not (root / ADDRESSES_FILE).exists():
            raise Rejected(f"there is no store in {root}: run this on one of the store's machines, and pass its --dir")
        if not (root / DIRECTORY).exists():
            raise Rejected(f"the store in {root} does not issue its own certificates: see docs/tls.md")
        if (root / DIRECTORY).stat().st_uid != os.geteuid():
            raise Rejected(f"{root} belongs to another user: run this as the user of the store")
        here = show_address(advertised(parse_address((root / ADDRESSES_FILE).read_text())))
        row, is_pending = _make_row(root, options.program, given) if options.program else (None, False)
        revocations = row.revocations if row else None
        secret = invitations.invite(root / DIRECTORY, options.program, revocations, is_row_pending=is_pending)
    except MadKVError as error:
        return fail("invite", error, 1)
    except OSError as error:
        advice = ", or run this on another of the store's machines" if is_disk_full(error) else ""
        return fail("invite", explain_write(error, root / DIRECTORY) + advice, 1)
    if not _is_running(root):
        tell(f"warning: the machine in {root} is not running: start it before using this invitation")
    if row is not None:
        tell(describe(options.program, row))
    elif is_pending:
        tell(f"{options.program} keeps its rights or, if it has none yet, may write all keys")
    what = "certificates" if options.program else "start ADDRESS"
    tell(
        f"valid for an hour, for one {'program' if options.program else 'machine (replace ADDRESS with its address)'}:"
    )
    say(f"madkv {what} --join {here} --secret {secret}")
    return 0


def _is_running(root: Path) -> bool:
    return any(map(is_locked, root.glob(f"m.*/{READERS_FILE}")))


def _make_row(root: Path, name: str, given: Row | None) -> tuple[Row | None, bool]:
    """Give an invited program its row, if the store has a table. Raises MadKVError.

    Return the row, and whether it is left to the enrolment: an invitation without prefixes needs no running store.
    """

    def edit(table: Table) -> Table:
        return attrs.evolve(rights.allowed(name, given, (), table), lists_keys=True)

    if given is not None:
        return rights.change(rights.groups_in(root), edit).programs[name], False
    try:
        if _is_running(root):
            is_supported = rights.read(groups := rights.groups_in(root)).is_supported
            return rights.commit(groups, edit).programs[name] if is_supported else None, False
    except rights.WasRevoked:
        raise
    except MadKVError as error:
        tell(f"warning: this invitation works only once the managers do: {error}")
    return None, True


def certificates(options: argparse.Namespace) -> int:
    """Run `madkv certificates`, and return the exit status. If --ca belongs to a store, list the clients there."""
    root = options.ca and options.ca.resolve().parent
    if not root or not (root / ADDRESSES_FILE).exists() or not (root / DIRECTORY).is_dir():
        return authority.run(options)
    names = [each.strip() for each in options.clients.split(",") if each.strip()]
    if not names or (root / DIRECTORY).resolve() != options.ca.resolve():
        return authority.run(options)
    status = None
    try:
        current = rights.read(groups := rights.groups_in(root))
        for name in names:  # before any file is written
            rights.check_not_revoked(name, current.table)
        if not (status := authority.run(options)) and current.is_supported:
            keys = {name: identity_in(options.dir / f"{name}.pem").key for name in names}
            table = rights.change(groups, partial(_with_keys, keys))
            tell("\n".join(describe(name, table.programs[name]) for name in names))
            if names == [authority.DEFAULT_CLIENT] and names[0] not in current.table.programs:
                tell(f"if you need only the operator's, run `madkv revoke {names[0]}`, and next time pass --clients ''")
    except rights.WasRevoked as error:
        return fail("certificates", error, 1)
    except (MadKVError, OSError) as error:
        tell(
            f"warning: cannot list the clients in the store: {error}. If it refuses one, run "
            f"`madkv allow NAME --cert {options.dir}/NAME.pem`, with --read or --write for a new program"
        )
    return authority.run(options) if status is None else status


def _with_keys(keys: dict[str, bytes], table: Table) -> Table:
    for name, key in keys.items():
        table = rights.allowed(name, None, [key], table)
    return table
