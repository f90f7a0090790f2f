"""The session file: a seed and the user's timed steps, which together determine a run of the laboratory."""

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
    "remove voter": ("replica",),
    "add voter": ("replica",),
}
"""Each action with its argument names. Saved sessions contain these strings, so they must never change."""


class BadSession(Exception):
    """A session is malformed, or one of its steps is impossible."""


@attrs.frozen
class Step:
    """A user's action, `at_ms` after the start. Replicas are numbered from 1, as in the Raft paper."""

    at_ms: int
    action: str
    arguments: tuple[int, ...]


@attrs.frozen
class Session:
    """The steps in chronological order, and the end time. The seed determines everything else."""

    seed: int
    replicas: int
    steps: tuple[Step, ...]
    ends_ms: int
    compaction: bool = False
    """Whether replicas compact their logs after a few entries, so that a lagging follower needs a snapshot."""
    scenario: str = ""
    """The name of the scenario that the session began with. It selects the guide and does not affect the run."""

    def until(self, at_ms: int) -> "Session":
        """Return this session, truncated or extended to end at `at_ms`."""
        return attrs.evolve(self, steps=tuple(step for step in self.steps if step.at_ms <= at_ms), ends_ms=at_ms)

    def continues(self, other: "Session") -> bool:
        """Return whether `other` is a prefix of this session."""
        count = len(other.steps)
        return (
            attrs.evolve(self, steps=self.steps[:count], ends_ms=other.ends_ms) == other
            and self.ends_ms >= other.ends_ms
            and all(step.at_ms >= other.ends_ms for step in self.steps[count:])
        )


def encode_session(session: Session) -> bytes:
    """Return the contents of a session file."""
    steps = [
        {"at": step.at_ms, "do": step.action, **dict(zip(FIELDS[step.action], step.arguments, strict=True))}
        for step in session.steps
    ]
    setup = {name: getattr(session, name) for name in ("seed", "replicas", "compaction", "scenario")}
    return json.dumps({"version": VERSION, **setup, "steps": steps, "ends": session.ends_ms}).encode()


def read_session(text: bytes) -> Session:
    """Parse the contents of a session file, in UTF-8 or UTF-16. Raises BadSession."""
    try:
        data = json.loads(text)
    except ValueError, RecursionError:
        raise BadSession("not a laboratory session: it is not JSON") from None
    if not isinstance(data, dict) or "steps" not in data:
        raise BadSession("not a laboratory session: it has no steps")
    if data.get("version") != VERSION:
        raise BadSession(f"unsupported session version: `version` must be {VERSION}")
    seed = _integer(data, "seed", 0, SEED_MAX)
    replicas = _integer(data, "replicas", 1, REPLICAS_MAX)
    ends_ms = _integer(data, "ends", 0, SECONDS_MAX * 1000)
    compaction, scenario = data.get("compaction", False), data.get("scenario", "")
    if not isinstance(compaction, bool):
        raise BadSession("`compaction` must be true or false")
    if not isinstance(scenario, str):
        raise BadSession("`scenario` must be a string")
    steps = data["steps"]
    if not isinstance(steps, list) or len(steps) > STEPS_MAX:
        raise BadSession(f"`steps` must be a list of at most {STEPS_MAX} steps")
    parsed: list[Step] = []
    for number, step in enumerate(steps, 1):
        try:
            parsed.append(_read_step(step, parsed[-1].at_ms if parsed else 0, ends_ms, replicas))
        except BadSession as error:
            raise BadSession(f"step {number}: {error}") from None
    return Session(seed, replicas, tuple(parsed), ends_ms, compaction, scenario)


def _read_step(data: Any, earliest_ms: int, ends_ms: int, replicas: int) -> Step:
    action = data.get("do") if isinstance(data, dict) else None
    if not isinstance(action, str) or action not in FIELDS:
        raise BadSession(f"`do` must be one of: {', '.join(FIELDS)}")
    at_ms = _integer(data, "at", earliest_ms, ends_ms)
    arguments = [_integer(data, name, 1, MESSAGES_MAX if name == "message" else replicas) for name in FIELDS[action]]
    if arguments[1:] == arguments[:1]:
        raise BadSession("`replica` and `other` must differ")
    return Step(at_ms, action, tuple(arguments))


def _integer(data: dict[str, Any], name: str, least: int, most: int) -> int:
    value = data.get(name)
    if type(value) is not int or not least <= value <= most:
        raise BadSession(f"`{name}` must be an integer from {least} to {most}")
    return value
