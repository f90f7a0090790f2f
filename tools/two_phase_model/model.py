"""A model of cross-partition transactions and scans. `python -m tools.two_phase_model` checks its invariants.

**Assumptions.** A group is a single state machine whose log orders its operations; a leader change appears only as lost
responses and repeated requests. Key g belongs to group g. Requests may be delayed, duplicated, reordered or lost. A
client may stop after any step. Sessions may expire at any time, up to a budget per scene. A leader may start recovery
of a prepared transaction at any time, even while its client is making progress, and several may do so concurrently.

Each group may have one lease, to which transactions attach its key. The lease may expire at any time, and the group
then deletes the key by setting it to 0. A prepared transaction that locks the key delays this until its END.

**Protocol.** One group is the coordinator. Each participant receives a PREPARE, validates the read set, and locks the
keys read and written. Once all are prepared, the client sends COMMIT to the coordinator, where a single log entry
validates, writes and stores the commit record. END then resolves the participants, and FORGET drops the record. A
participant with an old prepared transaction queries the coordinator (ASK). If the coordinator has not decided, it
records "conflict" as the response to any COMMIT that may still arrive.

**Invariants**, checked in every state:

* `db` is the reference state, updated atomically at each commit. Every Get returns the value in `db`, a transaction's
  reads match `db` when it commits, and a scan returns a state that `db` had during the scan. Together these give strict
  serializability.
* A call commits at most once, exactly once if it reported success, and never after it reported failure.
* No key outlives its lease.
* If all clients stop now, recovery alone resolves every prepared transaction and leaves the groups equal to `db`.

This module holds the groups and invariants, clients.py the clients, and search.py the network and the searches.
"""

from typing import Any, NamedTuple


class InvariantViolation(Exception):
    """An invariant is violated."""


MUTATIONS: set[str] = set()
"""The active protocol mutations. Each corresponds to one condition in this package."""
CHECK_INVARIANTS = [True]
"""Whether `violated` raises. Disabled to show that the black-box history check finds violations unaided."""


def violated(text: str) -> None:
    """Report an invariant violation."""
    if CHECK_INVARIANTS[0]:
        raise InvariantViolation(text)


class Session(NamedTuple):
    """A group's session state for one client."""

    name: int
    floor: int
    records: tuple[tuple[int, str], ...] = ()  # (sequence number, response)


class Prepared(NamedTuple):
    """A transaction's reads and writes in one group."""

    id: tuple[Any, ...]  # (coordinator, client, session, sequence number)
    read: int | None  # the value that was read; None if the key is only written
    new: int | None  # the value to write; None if the key is only read
    call: tuple[Any, ...]  # used only by the invariant checks
    whole: tuple[Any, ...]  # likewise: (key, read, new) for every group
    binds: bool = False  # whether the write attaches the key to the group's lease


class Group(NamedTuple):
    """The replicated state of a group."""

    value: int = 0
    position: int = 0  # log position of the last change; stays 0 in scenes without scans
    sessions: tuple[Session | None, ...] = ()  # by client; None once expired
    prepared: frozenset[Prepared] = frozenset()
    commit_records: frozenset[Any] = frozenset()  # commit records (id, participants), kept until all have resolved
    lease: int = 0  # 0: no lease in this scene; 1: live; 2: expired
    is_attached: bool = False  # whether the key is attached to the lease
    # Volatile leader state, which may be lost at any time. 1: a claim refuses PREPAREs. 2: a turn also defers writes,
    # and logs a conflict in place of a COMMIT.
    hold: int = 0


class World(NamedTuple):
    """The global state."""

    groups: tuple[Group, ...]
    clients: tuple[Any, ...]
    db: tuple[int, ...]
    net: frozenset[Any] = frozenset()  # requests that may still arrive
    committed: frozenset[Any] = frozenset()  # calls that committed
    failed: frozenset[Any] = frozenset()  # calls that reported failure
    expiries: int = 0
    opened: int = 0
    did: tuple[Any, ...] = ()  # group actions in the last step, which tests replay on real state machines


def put(items: tuple[Any, ...], at: int, item: Any) -> tuple[Any, ...]:
    """Return a copy of the tuple with one item replaced."""
    return (*items[:at], item, *items[at + 1 :])


def set_group(world: World, at: int, group: Group, *did: Any) -> World:
    """Return the world with one group's state replaced. `did` records the group's actions."""
    return world._replace(groups=put(world.groups, at, group), did=world.did + did)


def answer_in(session: Session, number: int) -> str | None:
    """Return the recorded response to a call, if any."""
    return next((answer for each, answer in session.records if each == number), None)


def is_free(group: Group, reads: bool, writes: bool) -> bool:
    """Return whether the prepared transactions' locks allow this access. Read locks are shared."""
    if writes and group.prepared and "writes ignore parts" not in MUTATIONS:
        return False
    return not (reads and any(txn.new is not None for txn in group.prepared))


def write(group: Group, new: int | None, binds: bool = False) -> Group:
    """Change the value, unless `new` is None."""
    if new is None:
        return group
    return group._replace(value=new, position=group.position and group.position + 1, is_attached=binds)


def delete_if_expired(world: World, at: int) -> World:
    """Delete a key whose lease has expired, unless a prepared transaction locks it."""
    group = world.groups[at]
    if group.lease < 2 or not group.is_attached or group.prepared:
        return world
    return change(set_group(world, at, write(group, 0)), put(world.db, at, 0))


def execute(world: World, request: tuple[Any, ...]) -> tuple[World, str]:
    """Apply a PREPARE or COMMIT, which the session deduplicates by sequence number. Return the response."""
    kind, at, who, name, number, txn, others = request
    group = world.groups[at]
    session = group.sessions[who]
    if kind == "PREPARE" and "prepare without a session" in MUTATIONS:
        session = Session(name, number)
    if session is None or session.name != name:
        return set_group(world, at, group, (request, "unknown session")), "unknown session"
    if number > session.floor:  # model clients have one call in flight at a time
        session = Session(name, number, tuple(each for each in session.records if each[0] >= number))
        if "decision ends with its record" in MUTATIONS:
            group = group._replace(commit_records=frozenset(each for each in group.commit_records if each[0][1] != who))
    if number < session.floor:
        return set_group(world, at, group, (request, "stale")), "stale"
    is_refused = group.hold >= (1 if kind == "PREPARE" else 2)
    if is_refused and (kind == "PREPARE" or "a commit is refused outside the log" in MUTATIONS):
        return world, "conflict"  # the leader responds alone, even to a retry
    answer = answer_in(session, number)
    if answer is None:
        holds = (
            not is_refused and (txn.read is None or txn.read == group.value) and not (txn.binds and group.lease == 2)
        )
        answer = "ready" if holds and is_free(group, txn.read is not None, txn.new is not None) else "conflict"
        if answer == "ready" and kind == "COMMIT":
            world = commit(world, txn, others)
            group = write(group, txn.new, txn.binds)._replace(commit_records=group.commit_records | {(txn.id, others)})
        elif answer == "ready" and not (txn.new is None and "checks are not locked" in MUTATIONS):
            group = group._replace(prepared=group.prepared | {txn})
        session = session._replace(records=(*session.records, (number, answer)))
    if kind == "COMMIT" or "prepare without a session" not in MUTATIONS:
        group = group._replace(sessions=put(group.sessions, who, session))
    return set_group(world, at, group, (request, answer)), answer


def query_status(world: World, id: tuple[Any, ...]) -> tuple[World, bool]:
    """Query the coordinator for a transaction's outcome. If it has not committed yet, it never will."""
    at, who, name, number = id
    group = world.groups[at]
    if any(each == id for each, _ in group.commit_records):
        return set_group(world, at, group, ("ASK", id, True)), True
    session = group.sessions[who]
    if session is None or session.name != name or number < session.floor:
        return set_group(world, at, group, ("ASK", id, False)), False  # its COMMIT can never be applied
    answer = answer_in(session, number)
    if answer is None and "ask leaves no trace" not in MUTATIONS:
        session = session._replace(records=(*session.records, (number, "conflict")))
        group = group._replace(sessions=put(group.sessions, who, session))
    return set_group(world, at, group, ("ASK", id, answer == "ready")), answer == "ready"


def resolve(world: World, at: int, id: tuple[Any, ...], commits: bool, *did: Any) -> World:
    """Commit or abort a prepared transaction, if the group holds it."""
    group = world.groups[at]
    for txn in group.prepared:
        if txn.id == id or ("parts go by client" in MUTATIONS and txn.id[1] == id[1]):
            group = group._replace(prepared=group.prepared - {txn})
            group = write(group, txn.new, txn.binds) if commits else group
            break
    world = set_group(world, at, group, *did)
    return world if "parts ignore the end of leases" in MUTATIONS else delete_if_expired(world, at)


# --- Invariants -------------------------------------------------------------------------------------------------------


def commit(world: World, txn: Prepared, others: tuple[int, ...]) -> World:
    """Check the commit invariants and apply the transaction to `db`."""
    all_prepared = all(any(each.id == txn.id for each in world.groups[other].prepared) for other in others)
    if not all_prepared and "checks are not locked" not in MUTATIONS:
        violated(f"{txn.call} commits before every participant is prepared")
    if txn.call in world.committed:
        violated(f"{txn.call} commits twice")
    if txn.call in world.failed:
        violated(f"{txn.call} commits after reporting failure")
    db = world.db
    for key, value, new in txn.whole:
        if value not in (None, world.db[key]):
            violated(f"{txn.call} commits after it has read {value} for key {key}, which is {world.db[key]}")
        db = db if new is None else put(db, key, new)
    return change(world, db)._replace(committed=world.committed | {txn.call})


def change(world: World, db: tuple[int, ...]) -> World:
    """Set `db` and record the new state for the scans in progress."""
    clients = tuple(
        each._replace(seen=each.seen | {db}) if getattr(each, "seen", None) else each for each in world.clients
    )
    return world._replace(db=db, clients=clients)


def check_recovery(world: World) -> tuple[int, ...]:
    """Run recovery to completion and return the groups' values, which must equal `db`. Nothing may stay prepared."""
    for at in range(len(world.groups)):
        for txn in world.groups[at].prepared:
            world, commits = query_status(world, txn.id)
            world = resolve(world, at, txn.id, commits)
    if any(group.prepared for group in world.groups):
        violated("a prepared transaction is never resolved")
    if any(group.lease == 2 and group.is_attached for group in world.groups):
        violated("a key outlives its lease")
    if (values := tuple(group.value for group in world.groups)) != world.db:
        violated(f"the groups end with {values} instead of {world.db}")
    return values
