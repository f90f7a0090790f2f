"""`madkv watch`, which prints changes."""

import contextlib
import io
import json
import os
import sys
from collections.abc import Iterator

from madkv.client.blocking import BlockingClient
from madkv.client.blocking.watches import BlockingWatch
from madkv.client.coordination.watches import Change
from madkv.client.io.system import reports_reader_loss
from madkv.errors import Abandoned, MadKVError
from madkv.shell.commands import REFUSED
from madkv.shell.jsonl import bytes_field
from madkv.shell.words import ESCAPED, show

STDOUT = 1
IDLE_SECONDS = 1.0
"""How long `--idle-positions` waits for a change before it looks at the position."""
QUOTED_IN_CHANGES = b" '\""
"""Scripts parse the lines of `madkv watch`, in which a backslash has never caused quotes."""


def format_change(change: Change) -> str:
    """Format a change as one line."""
    if change.key is None:
        return "START"
    if change.value is None:
        return f"DELETE {show(change.key, QUOTED_IN_CHANGES)}"
    return f"PUT {show(change.key, QUOTED_IN_CHANGES)} {show(change.value, QUOTED_IN_CHANGES)}"


def _as_json(change: Change) -> str:
    fields: dict[str, object] = {"type": "start"}
    if change.key is not None:
        fields["type"] = "put" if change.value is not None else "expired" if change.is_expired else "delete"
        fields |= bytes_field("key", change.key)
        fields |= {} if change.value is None else bytes_field("value", change.value)
        fields["version"] = str(change.version)  # as text, which JavaScript keeps exact
        fields["merged"] = change.is_merged
        fields["repeat"] = change.is_repeat
    return json.dumps(fields | {"position": change.position})


def _json_with_idle_positions(changes: BlockingWatch[Change]) -> Iterator[str]:
    """Yield a line for each change, and one whenever the position has advanced without a change."""
    printed = changes.position
    while True:
        change = changes.poll(IDLE_SECONDS)
        if change is not None:
            printed = change.position
            yield _as_json(change)
            continue
        position = changes.position
        if position is not None and position != printed:
            printed = position
            yield json.dumps({"type": "idle", "position": position})


def _lines(changes: BlockingWatch[Change], as_json: bool, with_idle_positions: bool) -> Iterator[str]:
    if with_idle_positions:
        return _json_with_idle_positions(changes)
    return map(_as_json if as_json else format_change, changes)


def watch(
    prefix: str, server: str | None, managers: str | None, after: str | None, as_json: bool, with_idle_positions: bool
) -> int:
    """Print changes until an error or a signal. Return the exit status."""
    if sys.stdout is None:
        print("madkv: stdout must be open", file=sys.stderr)
        return REFUSED
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=ESCAPED)
    reader = STDOUT if reports_reader_loss(STDOUT) else None
    try:
        client = BlockingClient(
            server,
            managers=managers,
            notice=lambda text: print(f"madkv: {text}", file=sys.stderr),
            abandon_fd=reader,
        )
        with contextlib.closing(client.watch(prefix=os.fsencode(prefix), after=after or None)) as changes:
            for line in _lines(changes, as_json, with_idle_positions):
                print(line, flush=True)
    except Abandoned, BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), STDOUT)  # otherwise the flush of stdout at exit would fail too
        return 1
    except (MadKVError, OSError) as error:
        print(f"madkv: {error}", file=sys.stderr)
    return REFUSED
