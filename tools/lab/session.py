"""A session of the laboratory: what a person did and when, as a file that can be saved, shared and replayed."""

import json
from typing import Any

import attrs

VERSION = 1
REPLICAS_MAX = 7
SECONDS_MAX = 300
STEPS_MAX = 2000
SEED_MAX = MESSAGES_MAX = 2**31 - 1
FIELDS = {
    "crash": ("replica",),
    "lose power": ("replica",),
    "restart": ("replica",),
    "time out": ("replica",),
    "hang disk": ("replica",),
    "free disk": ("replica",),
    "write": ("replica",),
    "read": ("replica",),
    "cut": ("replica", "other"),
    "mend": ("replica", "other"),
    "drop": ("message",),
    "delay": ("message",),
}
"""What a step can do, with the names of its numbers."""


class BadSession(Exception):
    """A session cannot be replayed. The text says why."""


@attrs.frozen
class Step:
    """Something that a person did, `at_ms` milliseconds after the start. Replicas count from 1, as in the paper."""

    at_ms: int
    does: str
    numbers: tuple[int, ...]


@attrs.frozen
class Session:
    """The steps in the order of their times, and when the session ends. The seed decides everything else."""

    seed: int
    replicas: int
    steps: tuple[Step, ...]
    ends_ms: int

    def continues(self, other: "Session") -> bool:
        """Return whether this session is the other one and what came after it."""
        count = len(other.steps)
        return (
            (self.seed, self.replicas, self.steps[:count]) == (other.seed, other.replicas, other.steps)
            and self.ends_ms >= other.ends_ms
            and all(step.at_ms >= other.ends_ms for step in self.steps[count:])
        )


def read_session(text: bytes) -> Session:
    """Read a session from the contents of its file. Raises BadSession."""
    try:
        data = json.loads(text.decode())
    except (ValueError, RecursionError):
        raise BadSession("this is not a session of the laboratory: it is not JSON") from None
    if not isinstance(data, dict) or "steps" not in data:
        raise BadSession("this is not a session of the laboratory: it has no steps")
    if data.get("version") != VERSION:
        raise BadSession(f"this session has another version than {VERSION}")
    seed = _number(data, "seed", 0, SEED_MAX)
    replicas = _number(data, "replicas", 1, REPLICAS_MAX)
    ends_ms = _number(data, "ends", 0, SECONDS_MAX * 1000)
    steps = data["steps"]
    if not isinstance(steps, list) or len(steps) > STEPS_MAX:
        raise BadSession(f"steps must be a list of at most {STEPS_MAX}")
    read: list[Step] = []
    for number, step in enumerate(steps, 1):
        try:
            read.append(_read_step(step, read[-1].at_ms if read else 0, ends_ms, replicas))
        except BadSession as error:
            raise BadSession(f"step {number}: {error}") from None
    return Session(seed, replicas, tuple(read), ends_ms)


def _read_step(data: Any, earliest_ms: int, ends_ms: int, replicas: int) -> Step:
    does = data.get("do") if isinstance(data, dict) else None
    if not isinstance(does, str) or does not in FIELDS:
        raise BadSession(f"`do` must be one of: {', '.join(FIELDS)}")
    at_ms = _number(data, "at", earliest_ms, ends_ms)
    numbers = [_number(data, name, 1, MESSAGES_MAX if name == "message" else replicas) for name in FIELDS[does]]
    if numbers[1:] == numbers[:1]:
        raise BadSession("a link has two different ends")
    return Step(at_ms, does, tuple(numbers))


def _number(data: dict[str, Any], name: str, least: int, most: int) -> int:
    value = data.get(name)
    if type(value) is not int or not least <= value <= most:
        raise BadSession(f"`{name}` must be an integer from {least} to {most}")
    return value
