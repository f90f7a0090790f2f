"""`madkv holder`: shows who has last renewed the lease of a lock, as the partition's leader remembers it."""

import json
from typing import Any

from madkv.errors import MadKVError, shown
from madkv.host.console import fail, say
from madkv.model.arguments import check_key
from madkv.operate.admin_client import AdminClient
from madkv.operate.queries import ask_leader, key_text
from madkv.shell.jsonl import bytes_field
from madkv.wire import codec
from madkv.wire.boxes import Box

HELD, FREE, FAILED = 0, 1, 2


def holder(managers: str, key: bytes, as_json: bool) -> int:
    """Print the holder of the lease that `key` is attached to. Return HELD, FREE or FAILED."""
    try:
        check_key(key)
        admin = AdminClient(managers)
        _ = admin.map  # raises if there is none to route by
        facts = _facts(admin.run(lambda calls: ask_leader(calls, key, codec.HOLDER, codec.fields(key=key))))
    except (MadKVError, OSError) as error:
        return fail("holder", error, FAILED)
    output = json.dumps(bytes_field("key", key) | facts, indent=2) if as_json else f"{key_text(key)} {_text(facts)}"
    return FAILED if not say(output) else HELD if facts["held"] else FREE


def _facts(answer: Box) -> dict[str, Any]:
    def seconds(name: bytes) -> float | None:
        return codec.take_answer_integer(answer, name) / 1000 if name in answer else None

    return {
        "held": b"lease" in answer and b"not_a_lock" not in answer,
        "program": shown(answer.get(b"program", b""), 100) or None,
        "address": shown(answer.get(b"address", b""), 100) or None,
        "renewed_seconds_ago": seconds(b"age_ms"),
        "ttl_seconds": seconds(b"ttl_ms"),
        "seconds_left": seconds(b"left_ms"),
    }


def _text(facts: dict[str, Any]) -> str:
    if facts["seconds_left"] is None:
        return "is not held: no such key is attached to a lease"
    state = "is held" if facts["held"] else "is not a lock; its lease is held"
    left = f"it expires in {facts['seconds_left']:,.1f} s unless it is renewed"
    if facts["program"] is None:
        return f"{state}, but was not renewed since its leader was elected; {left}"
    who = f"{facts['program']} at {facts['address']}"
    return f"{state} by {who}, last renewed {facts['renewed_seconds_ago']:,.1f} s ago; {left}"
