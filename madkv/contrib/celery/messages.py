"""The stored form of a message: kombu's envelope as one line of JSON, and then the body as it is.

The envelope's field `madkv` is VERSION. This format is part of users' data.
"""

import time
from datetime import UTC, datetime
from typing import Any

from kombu import serialization
from kombu.compression import decompress
from kombu.exceptions import EncodeError
from kombu.utils.json import dumps, loads

from madkv.errors import InvalidArgument, MadKVError
from madkv.limits import JOB_BYTES_MAX, JOB_PRIORITY_MAX

VERSION = 1
REVOKED = "revoked"
"""The field of an envelope that is true if its task was revoked while it waited for its ETA."""
PASS_A_REFERENCE = "store the data elsewhere, and pass a reference to it"

Envelope = dict[str, Any]
"""A message as kombu's virtual transports pass it around."""


class TooLarge(InvalidArgument, EncodeError):
    """A task, a result or a saved group exceeds about 1 MiB. In a worker, Celery fails the task with this error."""


class TaskSetAside(MadKVError):
    """The result of a task that has killed its worker, or was requeued, too often. `madkv queue` can requeue it."""


def too_large(what: str, value: bytes, remedy: str = PASS_A_REFERENCE, bytes_max: int = JOB_BYTES_MAX) -> TooLarge:
    """Return the error for a value that cannot be stored."""
    return TooLarge(f"{what} has {len(value):,} bytes, but MadKV takes at most {bytes_max:,}: {remedy}")


def encode(message: Envelope, bytes_max: int = JOB_BYTES_MAX) -> bytes:
    """Return the stored form of a message. Raises TooLarge."""
    envelope = {"madkv": VERSION, "headers": None, **message}  # `madkv queue` shows the start: the task's name and id
    body, task = envelope.pop("body") or b"", message["headers"].get("task")
    value = b"%b\n%b" % (dumps(envelope).encode(), body.encode() if isinstance(body, str) else body)
    if len(value) <= bytes_max:
        return value
    if task == "celery.chord_unlock":
        raise too_large("Celery's list of a chord's tasks", value, "use smaller chords", bytes_max)
    if task and _is_mostly_canvas(message):
        what = f"the task {task}, with Celery's copy of the chain, chord or callbacks that follow it,"
        raise too_large(what, value, "let a task send the later steps", bytes_max)
    raise too_large(f"the task {task} with its arguments" if task else "the message", value, bytes_max=bytes_max)


def _is_mostly_canvas(message: Envelope) -> bool:
    """Return whether the successors of a task that this process sends take more space than its arguments."""
    body = message["body"]
    if compression := message["headers"].get("compression"):
        body = decompress(body, compression)
    match serialization.loads(body, message["content-type"], message["content-encoding"], force=True):
        case [args, kwargs, canvas]:
            return len(repr(canvas)) > len(repr([args, kwargs]))
    return False


def decode(value: bytes) -> Envelope | None:
    """Return the message in a stored value; None if it is none that this version knows."""
    line, _, body = value.partition(b"\n")
    try:
        envelope = loads(line)
    except ValueError, TypeError:
        return None
    match envelope:
        case {"madkv": version, "headers": {}, "properties": {"delivery_info": {}, "delivery_tag": str()}}:
            return {**envelope, "body": body} if version == VERSION else None
    return None


def delay_of(message: Envelope) -> float:
    """Return the seconds until a task's ETA. It waits in the store, so that it occupies no worker meanwhile."""
    try:
        eta = datetime.fromisoformat(message["headers"]["eta"])
    except KeyError, TypeError, ValueError:
        return 0
    return max(0, eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - time.time())  # as Celery's worker reads it


def priority_of(message: Envelope) -> int:
    """Return a message's priority. As on Redis, 0 is the most urgent, and others are brought into the range."""
    return min(max(int(message["properties"].get("priority") or 0), 0), JOB_PRIORITY_MAX)
