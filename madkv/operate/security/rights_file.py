"""The JSON that `madkv access --json` prints and `madkv access --load` reads."""

import json
from base64 import b64decode, b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs

from madkv.errors import InvalidArgument, Rejected
from madkv.limits import MIB
from madkv.model.rights import HASH_BYTES, Row, Table, checked_prefixes
from madkv.operate.security.rights import check_name

FILE_BYTES_MAX = 16 * MIB
"""This leaves room for a full table with indentation, and for the list of connections."""
VALUES_MAX = 500_000
"""A limit on the file's size does not bound memory enough: a parsed JSON value can be 25 times as large as its text."""


def _prefix_json(prefix: bytes) -> str | dict[str, str]:
    try:
        return prefix.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(prefix).decode()}


def to_json(table: Table, authorities: Sequence[str]) -> dict[str, Any]:
    """Describe a table, and the store's CAs. A prefix is a string or, if not UTF-8, an object with its `base64`."""
    programs = {
        name: {
            "read": list(map(_prefix_json, row.read)),
            "write": list(map(_prefix_json, row.write)),
            "keys": sorted(map(bytes.hex, row.keys)),
            "revocations": row.revocations,
        }
        for name, row in sorted(table.programs.items())
    }
    machines = {key.hex(): label for key, label in sorted(table.machines.items())}
    facts = {"version": table.version, "closed": table.is_closed, "lists_keys": table.lists_keys}
    declared = {name: key.hex() for name, key in sorted(table.declared.items())}
    return facts | {"programs": programs, "declared": declared, "machines": machines, "cas": list(authorities)}


def _of_type(kind: type, value: Any) -> Any:
    """Insist on a type. A string in place of a list, for example, would grant each of its characters as a prefix."""
    if type(value) is not kind:
        raise ValueError(f"{json.dumps(value)[:40]} is not a {kind.__name__}")
    return value


def _prefixes(listed: Any) -> tuple[bytes, ...]:
    return checked_prefixes(
        each.encode() if isinstance(each, str) else b64decode(_of_type(dict, each)["base64"], validate=True)
        for each in _of_type(list, listed)
    )


def _key(text: Any) -> bytes:
    if len(key := bytes.fromhex(text)) != HASH_BYTES:
        raise ValueError("the key of a declared program is invalid")
    return key


def _row(fields: Any) -> Row:
    keys = frozenset(map(bytes.fromhex, _of_type(list, fields["keys"])))
    revocations = _of_type(int, fields["revocations"])
    if any(len(key) != HASH_BYTES for key in keys) or revocations < 0:
        raise ValueError("a key or a count of revocations is invalid")
    return Row(_prefixes(fields["read"]), _prefixes(fields["write"]), keys, revocations)


def read(path: Path) -> Table:
    """Return the rows and declarations in a file, and whether its store was closed. Raises InvalidArgument, OSError."""
    with path.open("rb") as file:
        text = file.read(FILE_BYTES_MAX + 1)
    try:
        if len(text) > FILE_BYTES_MAX:
            raise ValueError(f"it has more than {FILE_BYTES_MAX // MIB} MiB")
        if sum(map(text.count, b",[{")) > VALUES_MAX:
            raise ValueError(f"it has more than {VALUES_MAX:,} values")
        facts = _of_type(dict, json.loads(text))
        programs = {check_name(name): _row(row) for name, row in _of_type(dict, facts["programs"]).items()}
        declared = {check_name(name): _key(key) for name, key in _of_type(dict, facts.get("declared", {})).items()}
        return Table(is_closed=_of_type(bool, facts["closed"]), programs=programs, declared=declared)
    except (ValueError, TypeError, KeyError, RecursionError, InvalidArgument) as error:
        why = f"{error} is missing" if isinstance(error, KeyError) else error
        raise InvalidArgument(f"{path} is not the output of `madkv access --json`: {why}") from None


def merged(saved: Table, table: Table) -> Table:
    """Give programs their saved prefixes, and repeat the saved revocations. Raises Rejected.

    No saved key is listed, because it may have been revoked after the copy was made. A program keeps its row if it is
    revoked, has lost keys since, or follows a declaration. A store never opens, and closes only if it has no rows.
    """
    if not table.lists_keys:
        raise Rejected(
            "this store knows programs only by name, so the file would also admit those that were revoked after it was "
            "saved: run `madkv allow` for each program in it that should still have access"
        )
    void = {name: key for name, key in saved.declared.items() if not saved.follows_declaration(name)}
    programs = dict(table.programs)
    for name, row in saved.programs.items():
        current = programs.get(name, Row())
        # After a recovery, the counts come from two stores, so the later revocation may have the lower count.
        if current.is_revoked or row.revocations < current.revocations:
            continue
        if row.is_revoked:
            programs[name] = row
        else:
            prefixes = current if table.follows_declaration(name) else row
            programs[name] = Row(prefixes.read, prefixes.write, current.keys.difference(void.values()), row.revocations)
    is_closed = table.is_closed or (saved.is_closed and not table.programs)
    return attrs.evolve(table, programs=programs, declared={**void, **table.declared}, is_closed=is_closed)
