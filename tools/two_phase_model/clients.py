"""The model's clients and their transitions."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from tools.two_phase_model.model import (
    MUTATIONS,
    Prepared,
    Session,
    World,
    change,
    execute,
    is_free,
    put,
    set_group,
    violated,
    write,
)


class Step(NamedTuple):
    """An enabled transition. `result` is the outcome that the caller sees: the values read and written."""

    text: str
    world: World
    who: int | None = None
    result: tuple[Any, ...] | None = None


class Transact(NamedTuple):
    """A client that reads and writes these keys in one transaction. The first key belongs to the coordinator."""

    reads: tuple[int, ...]
    writes: tuple[int, ...]
    calls: int = 1
    tries: int = 2  # shared by all calls
    step: str = "read"
    call: int = 1
    number: int = 1
    values: tuple[Any, ...] = ()
    names: tuple[Any, ...] = ()  # session names, by key
    ready: frozenset[Any] = frozenset()
    binds: bool = False  # whether its writes attach keys to leases

    @property
    def keys(self) -> tuple[int, ...]:
        """All keys, the coordinator's first."""
        return tuple(dict.fromkeys(self.reads + self.writes))


class Put(NamedTuple):
    """A client that writes the given values to one key, in order."""

    key: int
    values: tuple[int, ...]


class Get(NamedTuple):
    """A client that reads these keys sequentially."""

    keys: tuple[int, ...]


class Scan(NamedTuple):
    """A client that reads all keys atomically: it fetches the pages, then validates them in one round without changes.

    After `patience` changes, it has the groups defer writes: first new prepares, then, once no prepared transaction
    remains, all writes.
    """

    keys: tuple[int, ...]
    patience: int = 2
    pages: tuple[Any, ...] = ()  # (value, position) by key
    confirmed: frozenset[Any] = frozenset()
    seen: frozenset[Any] = frozenset()  # every state of `db` since the scan started
    hold: int = 0
    held: frozenset[Any] = frozenset()  # keys held at the current level
    is_done: bool = False


def steps_of(world: World, who: int) -> Iterator[Step]:
    """Yield a client's enabled transitions."""
    client = world.clients[who]

    def after(new: Any, world: World = world) -> World:
        return world._replace(clients=put(world.clients, who, new))

    if isinstance(client, Put):
        group = world.groups[client.key]
        if client.values and is_free(group, False, True) and group.hold < 2:
            value, did = client.values[0], ("PUT", client.key, client.values[0])
            later = change(set_group(world, client.key, write(group, value), did), put(world.db, client.key, value))
            later = after(client._replace(values=client.values[1:]), later)
            yield Step(f"{who} puts {value}", later, who, ((), ((client.key, value),)))
    elif isinstance(client, Get):
        if client.keys and (found := get(world, client.keys[0])) is not None:
            later = after(client._replace(keys=client.keys[1:]))
            yield Step(f"{who} gets {found}", later, who, (((client.keys[0], found),), ()))
    elif isinstance(client, Scan):
        yield from steps_of_scan(world, client, who, after)
    elif client.step == "read":
        if len(client.values) < len(client.reads):
            if (found := get(world, client.reads[len(client.values)])) is not None:
                yield Step(f"{who} reads {found}", after(client._replace(values=(*client.values, found))), who)
        elif client.call <= client.calls:
            yield Step(f"{who} prepares", prepare(world, client, who), who)
    elif client.step == "prepare":
        requests = requests_of(client, who, "PREPARE")
        for request in requests:
            if request[1] not in client.ready:
                later, answer = execute(world, request)
                if answer == "ready":
                    new = client._replace(ready=client.ready | {request[1]})
                    yield Step(f"{who} hears that {request[1]} is ready", after(new, later), who)
        if len(client.ready) == len(requests) or "commits before all are ready" in MUTATIONS:
            sent = world._replace(net=world.net | {*requests_of(client, who, "COMMIT")})
            yield Step(f"{who} sends COMMIT", after(client._replace(step="commit"), sent), who)
        # Nothing can commit without a COMMIT, so the client may retry after any failure, even a mere timeout.
        yield retry(world, client, who, "drops the attempt")
    elif client.step == "commit":
        (request,) = requests_of(client, who, "COMMIT")
        later, answer = execute(world, request)
        if answer == "ready":
            yield finish_call(later, client, who, "returns", True)
        elif answer == "conflict":
            yield retry(later, client, who, "had a conflict")
        elif "commit moves to a new session" in MUTATIONS:
            later, new = open_session(world, client, who, client.keys[0])
            yield Step(f"{who} sends COMMIT in a new session", after(new, later), who)
        else:
            yield finish_call(later, client, who, "does not know the outcome", None)
        if "runs again without an answer" in MUTATIONS:
            yield retry(world, client, who, "has waited for too long")


def get(world: World, key: int) -> int | None:
    """Perform a linearizable read; return None if it must wait for a prepared transaction.

    Once END has arrived, the leader knows the new value and need not wait for the group to apply it.
    """
    group = world.groups[key]
    value: int | None = group.value
    if not is_free(group, True, False) and "reads ignore parts" not in MUTATIONS:
        (txn,) = [txn for txn in group.prepared if txn.new is not None]
        has_committed = ("END", key, txn.id, True) in world.net or "reads trust all parts" in MUTATIONS
        if txn.binds or not has_committed:
            return None
        value = txn.new
    if value != world.db[key]:
        violated(f"a Get returns {value} for key {key}, which is {world.db[key]}")
    return value


def steps_of_scan(world: World, scan: Scan, who: int, after: Callable[..., World]) -> Iterator[Step]:
    """Yield a scan's enabled transitions."""
    if scan.is_done:
        return
    if len(scan.confirmed) == len(scan.keys) or (len(scan.pages) == len(scan.keys) and "no second round" in MUTATIONS):
        result = tuple(value for value, _ in scan.pages)
        if result not in {tuple(db[key] for key in scan.keys) for db in scan.seen}:
            violated(f"a scan of {scan.keys} returns {result}, but the pairs were {sorted(scan.seen)}")
        found = tuple(zip(scan.keys, result, strict=True))
        freed = world._replace(groups=tuple(group._replace(hold=0) for group in world.groups))
        yield Step(f"{who} returns {result}", after(Scan(scan.keys, is_done=True), freed), who, (found, ()))
        return
    scan = scan if scan.seen else scan._replace(seen=frozenset({world.db}))
    for at, key in enumerate(scan.keys):
        group = world.groups[key]
        is_quiet = is_free(group, True, False) or "scan ignores parts" in MUTATIONS
        now = group.value, group.position
        if scan.hold and len(scan.held) < len(scan.keys):
            if key not in scan.held and group.hold < scan.hold:
                held = set_group(world, key, group._replace(hold=scan.hold))
                yield Step(f"{who} holds {key}: {scan.hold}", after(scan, held), who)
            elif key not in scan.held and is_quiet:
                new = scan._replace(held=scan.held | {key}, pages=put(scan.pages, at, now), confirmed=frozenset())
                if len(new.held) == len(scan.keys) and scan.hold == 1:
                    new = new._replace(hold=2, held=frozenset())
                elif len(new.held) == len(scan.keys) and "holds are trusted" in MUTATIONS:
                    new = new._replace(confirmed=frozenset(scan.keys))
                yield Step(f"{who} has {key}: {scan.hold}", after(new), who)
        elif key in scan.confirmed or not is_quiet:
            continue
        elif len(scan.pages) < len(scan.keys):
            if at == len(scan.pages):
                yield Step(f"{who} reads page {key}", after(scan._replace(pages=(*scan.pages, now))), who)
        elif scan.pages[at] == now or ("scan compares values" in MUTATIONS and scan.pages[at][0] == now[0]):
            yield Step(f"{who} confirms {key}", after(scan._replace(confirmed=scan.confirmed | {key})), who)
        else:  # adopt the change; all other pages must be confirmed again
            kept = scan.confirmed if "confirmations stay" in MUTATIONS else frozenset()
            new = scan._replace(pages=put(scan.pages, at, now), confirmed=kept, patience=max(0, scan.patience - 1))
            if not new.patience:
                new = new._replace(hold=1, held=frozenset())
            yield Step(f"{who} takes a change of {key}", after(new), who)


def id_of(client: Transact, who: int) -> tuple[Any, ...]:
    """Return the id of the current attempt."""
    return client.keys[0], who, client.names[0], client.number


def requests_of(client: Transact, who: int, kind: str) -> list[tuple[Any, ...]]:
    """Build an attempt's requests from the client's state. Each written key is incremented by 1."""
    values = dict(zip(client.reads, client.values, strict=True))
    whole = tuple((key, values.get(key), new_value(client, who, key)) for key in client.keys)
    requests = []
    for name, (key, value, new) in zip(client.names, whole, strict=True):
        txn = Prepared(id_of(client, who), value, new, (who, client.call), whole, client.binds)
        requests.append((kind, key, who, name, client.number, txn, client.keys[1:]))
    return requests[1:] if kind == "PREPARE" else requests[:1]


def new_value(client: Transact, who: int, key: int) -> int | None:
    """Return the value that the client writes to a key, or None if it only reads the key."""
    values = dict(zip(client.reads, client.values, strict=False))
    return values.get(key, 100 * who + 10 * client.call) + 1 if key in client.writes else None


def open_session(world: World, client: Transact, who: int, key: int) -> tuple[World, Transact]:
    """Reuse the client's session in a group, or open one."""
    group = world.groups[key]
    if group.sessions[who] is None:
        sessions = put(group.sessions, who, Session(world.opened + 1, client.number))
        group, did = group._replace(sessions=sessions), ("OPEN", key, who, world.opened + 1)
        world = set_group(world._replace(opened=world.opened + 1), key, group, did)
    session = world.groups[key].sessions[who]
    assert session is not None
    return world, client._replace(names=put(client.names, client.keys.index(key), session.name))


def prepare(world: World, client: Transact, who: int) -> World:
    """Reserve the COMMIT's sequence number and send PREPARE to the participants."""
    client = client._replace(step="prepare", names=(0,) * len(client.keys))
    for key in client.keys:
        world, client = open_session(world, client, who, key)
    sent = world.net | {*requests_of(client, who, "PREPARE")}
    return world._replace(clients=put(world.clients, who, client), net=sent)


def retry(world: World, client: Transact, who: int, why: str) -> Step:
    """Abort an uncommitted attempt, then retry the transaction or fail."""
    if client.tries == 1:
        return finish_call(world, client, who, f"{why}, and fails", False)
    ends = {("END", key, id_of(client, who), False) for key in client.keys[1:]}
    new = client._replace(
        step="read", values=(), names=(), ready=frozenset(), number=client.number + 1, tries=client.tries - 1
    )
    world = world._replace(clients=put(world.clients, who, new), net=world.net | ends)
    return Step(f"{who} {why}, and runs again", world, who)


def finish_call(world: World, client: Transact, who: int, text: str, commits: bool | None) -> Step:
    """Report the outcome (None if unknown) to the caller, and advance the client to its next call."""
    call = who, client.call
    if commits is not None:
        ends = {("END", key, id_of(client, who), commits) for key in client.keys[1:]}
        world = world._replace(net=world.net | ends)
        if commits != (call in world.committed):
            violated(f"the caller of {call} incorrectly sees {'success' if commits else 'failure'}")
    if not commits:
        world = world._replace(failed=world.failed | ({call} if commits is False else set()))
    reads = tuple(zip(client.reads, client.values, strict=True))
    writes = tuple((key, new_value(client, who, key)) for key in client.writes)
    result = (reads, writes) if commits else ("unknown", reads, writes) if commits is None else ("failed",)
    new = client._replace(
        step="read", values=(), names=(), ready=frozenset(), call=client.call + 1, number=client.number + 1
    )
    if new.call > new.calls:
        new = Transact((), (), calls=0)  # collapse all finished clients into one state
    return Step(f"{who} {text}", world._replace(clients=put(world.clients, who, new)), who, result)
