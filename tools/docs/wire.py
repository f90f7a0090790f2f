"""The tables of AMP commands in docs/reference/wire.md. The rest of that page is written by hand."""

import re
from collections.abc import Iterable
from pathlib import Path

from twisted.protocols import amp

from madkv.wire.commands import COMMANDS, Blob, Introduce, KnownLevel, Pairs, PeerHello, Raft
from tools.docs.markdown import notice, table

PATH = Path(__file__).resolve().parents[2] / "docs/reference/wire.md"
PRIVATE = PeerHello, KnownLevel, Raft, Introduce
"""The commands between nodes, which are not a public interface."""
FOR_MANAGERS = re.compile(r"For (managers|the managers'|(any|the) machine)")
"""How the docstring of a command begins if only managers accept it."""
SESSION_FIELDS = {b"session", b"sequence", b"floor"}
TYPES = {Pairs: " (pairs)", Blob: " (blob)", amp.Integer: " (integer)", amp.Boolean: " (boolean)", amp.String: ""}
"""The suffix of a field of each type. Subclasses come first."""


def page() -> str:
    """Return docs/reference/wire.md, with a current table below each of its two notices."""
    public = [each for each in COMMANDS if each not in PRIVATE]
    of_managers = [each for each in public if FOR_MANAGERS.match(each.__doc__ or "")]
    of_servers = [each for each in public if each not in of_managers]
    marker = notice("madkv/wire/commands.py", "Do not edit this table.") + "\n\n"
    parts = re.split(rf"{re.escape(marker)}(?:\|.*\n)*", PATH.read_text(encoding="utf-8"))
    assert len(parts) == 3, f"{PATH.name} must have this line twice: {marker}"
    return f"{parts[0]}{marker}{_table(of_servers)}\n{parts[1]}{marker}{_table(of_managers)}\n{parts[2]}"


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
