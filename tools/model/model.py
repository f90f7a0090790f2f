"""A model of transactions and scans across partitions. `python -m tools.model` searches it for mistakes.

**What is modelled.** A group is one state machine: its log orders what it executes, and a change of its leader shows
only as lost answers and repeated requests. Key g belongs to group g. A request may arrive late, again, in another order
or never. A client may stop after any step, since nothing forces it to continue. Sessions expire at any moment, while
there are expiries left. The leader of a group may settle a part at any moment, also while its client is alive and fast,
and several of them at the same time.

Each group may have one lease, to which transactions bind its key. The lease ends at any moment, and then the group
deletes the key: it gets the value 0. A part that locks the key delays this until its END.

**The protocol.** One group of a transaction *decides*. Each other group gets its part by PREPARE, checks it, and locks
what it reads and writes. When all are ready, the client sends COMMIT to the deciding group: one log entry checks,
writes, and remembers the decision. END then finishes the parts, and FORGET drops the decision. The group of an old part
asks the deciding group. If that has not decided, it records "conflict" as the answer to the COMMIT that may still come.

**What is checked** at every state:
* `db` has all pairs as they are after each commit, at once. Each Get returns what `db` has. What a transaction has read
  is in `db` when it commits. A scan returns what `db` had at one moment of the scan. So all is strictly serializable.
* A call commits at most once, and exactly once if its caller was told so. It never commits after the caller was told
  that it has failed.
* No key outlives its lease.
* If all clients stop here, the groups alone end all parts, and then have exactly the pairs of `db`.

This module has the groups and the promises, clients.py the clients, and search.py the network and the searches.
"""

from typing import Any, NamedTuple


class Broken(Exception):
    """A promise is broken."""


MISTAKES: set[str] = set()
"""The mistakes that are in the protocol now. Each is one condition in this package."""
INSIDE = [True]
"""Whether `broken` raises. The judge from outside has to find violations without it."""


def broken(text: str) -> None:
    """Report a promise that is broken."""
    if INSIDE[0]:
        raise Broken(text)


class Session(NamedTuple):
    """What a group knows about a client."""

    name: int
    floor: int
    records: tuple[tuple[int, str], ...] = ()  # (number, answer)


class Part(NamedTuple):
    """What a transaction does in one group."""

    id: tuple[Any, ...]  # (deciding group, client, session, number)
    read: int | None  # the value that was read; None if the key is only written
    new: int | None  # the value to write; None if the key is only read
    call: tuple[Any, ...]  # for the checks of this model alone
    whole: tuple[Any, ...]  # the same: (key, read, new) for all groups
    binds: bool = False  # whether the new value is bound to the group's lease


class Group(NamedTuple):
    """The replicated state of a group."""

    value: int = 0
    position: int = 0  # of the last change; stays 0 in scenes without scans
    sessions: tuple[Session | None, ...] = ()  # by client; None after it has expired
    parts: frozenset[Part] = frozenset()
    decided: frozenset[Any] = frozenset()  # (id, groups with parts), until all of them have finished
    lease: int = 0  # 1: it exists; 2: it has ended; 0: the scene has none
    is_bound: bool = False  # whether the key is bound to the lease
    hold: int = 0  # 1: no new parts; 2: no writes either. The leader alone knows this, and may forget it at any moment


class World(NamedTuple):
    """The state of everything."""

    groups: tuple[Group, ...]
    clients: tuple[Any, ...]
    db: tuple[int, ...]
    net: frozenset[Any] = frozenset()  # requests that may still arrive
    committed: frozenset[Any] = frozenset()  # calls
    failed: frozenset[Any] = frozenset()  # calls whose callers were told so
    expiries: int = 0
    opened: int = 0
    did: tuple[Any, ...] = ()  # what groups did in the last step, for tests with real groups


def put(items: tuple[Any, ...], at: int, item: Any) -> tuple[Any, ...]:
    """Return the items with another one at this place."""
    return (*items[:at], item, *items[at + 1 :])


def set_group(world: World, at: int, group: Group, *did: Any) -> World:
    """Return the world with another state of a group. `did` says what the group did."""
    return world._replace(groups=put(world.groups, at, group), did=world.did + did)


def answer_in(session: Session, number: int) -> str | None:
    """Return the recorded answer to a call."""
    return next((answer for each, answer in session.records if each == number), None)


def is_free(group: Group, reads: bool, writes: bool) -> bool:
    """Whether the parts allow this. Parts that only read the key allow others to read it."""
    if writes and group.parts and "writes ignore parts" not in MISTAKES:
        return False
    return not (reads and any(part.new is not None for part in group.parts))


def write(group: Group, new: int | None, binds: bool = False) -> Group:
    """Change the value, unless `new` is None."""
    if new is None:
        return group
    return group._replace(value=new, position=group.position and group.position + 1, is_bound=binds)


def lapse(world: World, at: int) -> World:
    """Delete a key whose lease has ended, unless a part locks it."""
    group = world.groups[at]
    if group.lease < 2 or not group.is_bound or group.parts:
        return world
    return change(set_group(world, at, write(group, 0)), put(world.db, at, 0))


def execute(world: World, request: tuple[Any, ...]) -> tuple[World, str]:
    """Execute a PREPARE or COMMIT, which are numbered writes of a session. Return the answer."""
    kind, at, who, name, number, part, others = request
    group = world.groups[at]
    session = group.sessions[who]
    if kind == "PREPARE" and "prepare without a session" in MISTAKES:
        session = Session(name, number)
    if session is None or session.name != name:
        return set_group(world, at, group, (request, "unknown session")), "unknown session"
    if number > session.floor:  # a client of this model makes one call at a time
        session = Session(name, number, tuple(each for each in session.records if each[0] >= number))
        if "decision ends with its record" in MISTAKES:
            group = group._replace(decided=frozenset(each for each in group.decided if each[0][1] != who))
    if number < session.floor:
        return set_group(world, at, group, (request, "stale")), "stale"
    answer = answer_in(session, number)
    if answer is None and group.hold >= (1 if kind == "PREPARE" else 2):
        return world, "not now"
    if answer is None:
        holds = (part.read is None or part.read == group.value) and not (part.binds and group.lease == 2)
        answer = "ready" if holds and is_free(group, part.read is not None, part.new is not None) else "conflict"
        if answer == "ready" and kind == "COMMIT":
            world = commit(world, part, others)
            group = write(group, part.new, part.binds)._replace(decided=group.decided | {(part.id, others)})
        elif answer == "ready" and not (part.new is None and "checks are not locked" in MISTAKES):
            group = group._replace(parts=group.parts | {part})
        session = session._replace(records=(*session.records, (number, answer)))
    if kind == "COMMIT" or "prepare without a session" not in MISTAKES:
        group = group._replace(sessions=put(group.sessions, who, session))
    return set_group(world, at, group, (request, answer)), answer


def ask(world: World, id: tuple[Any, ...]) -> tuple[World, bool]:
    """Let the deciding group say whether a transaction has committed. If it has not, it never will."""
    at, who, name, number = id
    group = world.groups[at]
    if any(each == id for each, _ in group.decided):
        return set_group(world, at, group, ("ASK", id, True)), True
    session = group.sessions[who]
    if session is None or session.name != name or number < session.floor:
        return set_group(world, at, group, ("ASK", id, False)), False  # its COMMIT can never be executed
    answer = answer_in(session, number)
    if answer is None and "ask leaves no trace" not in MISTAKES:
        session = session._replace(records=(*session.records, (number, "conflict")))
        group = group._replace(sessions=put(group.sessions, who, session))
    return set_group(world, at, group, ("ASK", id, answer == "ready")), answer == "ready"


def end(world: World, at: int, id: tuple[Any, ...], commits: bool, *did: Any) -> World:
    """Finish a part, if it is there."""
    group = world.groups[at]
    for part in group.parts:
        if part.id == id or ("parts go by client" in MISTAKES and part.id[1] == id[1]):
            group = group._replace(parts=group.parts - {part})
            group = write(group, part.new, part.binds) if commits else group
            break
    world = set_group(world, at, group, *did)
    return world if "parts ignore the end of leases" in MISTAKES else lapse(world, at)


# --- What should be true ----------------------------------------------------------------------------------------------


def commit(world: World, part: Part, others: tuple[int, ...]) -> World:
    """Note in `db` that a transaction commits now."""
    has_parts = all(any(each.id == part.id for each in world.groups[other].parts) for other in others)
    if not has_parts and "checks are not locked" not in MISTAKES:
        broken(f"{part.call} commits while a group does not have its part")
    if part.call in world.committed:
        broken(f"{part.call} commits twice")
    if part.call in world.failed:
        broken(f"{part.call} commits after its caller was told that it has failed")
    db = world.db
    for key, value, new in part.whole:
        if value not in (None, world.db[key]):
            broken(f"{part.call} commits after it has read {value} for key {key}, which is {world.db[key]}")
        db = db if new is None else put(db, key, new)
    return change(world, db)._replace(committed=world.committed | {part.call})


def change(world: World, db: tuple[int, ...]) -> World:
    """Set `db`, and note it for the scans in progress."""
    clients = tuple(
        each._replace(seen=each.seen | {db}) if getattr(each, "seen", None) else each for each in world.clients
    )
    return world._replace(db=db, clients=clients)


def check_end(world: World) -> tuple[int, ...]:
    """Let the groups settle everything alone, and return their pairs: those of `db`. No part may be left."""
    for at in range(len(world.groups)):
        for part in world.groups[at].parts:
            world, commits = ask(world, part.id)
            world = end(world, at, part.id, commits)
    if any(group.parts for group in world.groups):
        broken("a part stays for ever")
    if any(group.lease == 2 and group.is_bound for group in world.groups):
        broken("a key outlives its lease")
    if (values := tuple(group.value for group in world.groups)) != world.db:
        broken(f"the groups end with {values} instead of {world.db}")
    return values
