"""The tables of AMP commands in docs/reference/wire.md. The rest of that page is written by hand."""

import re
from collections.abc import Iterable
from pathlib import Path

from twisted.protocols import amp

from madkv.wire.commands import COMMANDS, Blob, GetMap, Introduce, KnownLevel, Pairs, PeerHello, Raft
from tools.docs.markdown import notice, table

PATH = Path(__file__).resolve().parents[2] / "docs/reference/wire.md"
PRIVATE = PeerHello, KnownLevel, Raft, Introduce
"""The commands between nodes, which are not a public interface."""
OF_OPERATORS = "Compare Holder Ingest ListPrograms RaiseLevel Sample SyncRights TransferLeader Usage".split()
"""The servers' commands that only operators and nodes may call. The page is for authors of clients."""
FOR_MANAGERS = re.compile(r"For (managers|the managers'|(any|the) machine)")
"""How the docstring of a command begins if only managers accept it."""
SESSION_FIELDS = {b"session", b"sequence", b"floor"}
TYPES = {Pairs: " (pairs)", Blob: " (blob)", amp.Integer: " (integer)", amp.Boolean: " (boolean)", amp.String: ""}
"""The suffix of a field of each type. Subclasses come first."""


def page() -> str:
    """Return docs/reference/wire.md, with a current table below each of its two notices."""
    listed = [each for each in COMMANDS if each not in PRIVATE and each.__name__ not in OF_OPERATORS]
    of_servers = [each for each in listed if not FOR_MANAGERS.match(each.__doc__ or "")]
    marker = notice("madkv/wire/commands.py", "Do not edit this table.") + "\n\n"
    parts = re.split(rf"{re.escape(marker)}(?:\|.*\n)*", PATH.read_text(encoding="utf-8"))
    assert len(parts) == 3, f"{PATH.name} must have this line twice: {marker}"
    return f"{parts[0]}{marker}{_table(of_servers)}\n{parts[1]}{marker}{_table([GetMap])}\n{parts[2]}"


def _table(commands: Iterable[type[amp.Command]]) -> str:
    rows = [
        (f"`{each.__name__}`", _fields(each.arguments), _fields(each.response) if each.requiresAnswer else "none")
        for each in commands
    ]
    return table(("command", "arguments", "response"), rows)


def _fields(declared: Iterable[tuple[bytes, amp.Argument]]) -> str:
    fields = dict(declared)
    if fields.keys() >= SESSION_FIELDS:
        return _fields(each for each in fields.items() if each[0] not in SESSION_FIELDS) + ", session fields"
    return ", ".join(_field(name, argument) for name, argument in fields.items())


def _field(name: bytes, argument: amp.Argument) -> str:
    suffix = next(suffix for kind, suffix in TYPES.items() if isinstance(argument, kind))
    return f"`{name.decode()}`{'?' if argument.optional else ''}{suffix}"
