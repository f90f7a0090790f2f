"""Keys that `madkv certificates --ca` has certified, but could not list because the store was not running.

Each is a file `unlisted-HASH.json` in the machine's `tls` directory, until the machine has put the key into the rights
table. Like an invitation, it is void if the program is revoked first.
"""

import json
import os
from pathlib import Path

import attrs

from madkv.errors import Rejected
from madkv.storage.directory.directory import write_durably
from madkv.system.small_files import read_text


@attrs.frozen
class UnlistedKey:
    """The contents of one file."""

    program: str
    key: bytes
    """The `key_hash`, which the file has in hexadecimal."""
    revocations: int | None
    """How often the program had been revoked, as far as the machine knew; None if it had no row."""


def add(certificates: Path, program: str, key: bytes, revocations: int | None) -> None:
    """Leave a key for the machine with this `tls` directory to list. Raises OSError."""
    path = certificates / f"unlisted-{key.hex()}.json"
    write_durably(path, json.dumps({"program": program, "key": key.hex(), "revocations": revocations}) + "\n")
    if os.geteuid() == 0:  # The store's user must be able to read it.
        owner = certificates.stat()
        os.chown(path, owner.st_uid, owner.st_gid)


def paths(certificates: Path) -> list[Path]:
    """Return the files in a `tls` directory."""
    return sorted(certificates.glob("unlisted-*.json"))


def read(path: Path) -> UnlistedKey:
    """Read a file. Raises OSError, or Rejected if it is malformed."""
    try:
        fields = json.loads(read_text(path))
        return UnlistedKey(fields["program"], bytes.fromhex(fields["key"]), fields["revocations"])
    except (ValueError, TypeError, KeyError, RecursionError) as error:
        raise Rejected(f"{path} cannot be read: {error}") from None
