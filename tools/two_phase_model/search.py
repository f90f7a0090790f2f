"""The model's network, and two searches for invariant violations: exhaustive and random.

Random schedules also get a black-box check: some order of the calls must respect real time and explain every result and
the final state.
"""

import random
from collections import deque
from collections.abc import Iterator
from typing import Any

from tools.two_phase_model.clients import Get, Put, Scan, Step, Transact, new_value, steps_of
from tools.two_phase_model.model import (
    MUTATIONS,
    Group,
    InvariantViolation,
    World,
    answer_in,
    check_recovery,
    delete_if_expired,
    execute,
    put,
    query_status,
    resolve,
    set_group,
)


def deliver(world: World, request: tuple[Any, ...]) -> World:
    """Deliver a request, possibly a duplicate."""
    if request[0] != "END":
        return execute(world, request)[0]
    _, at, id, commits = request
    return resolve(world, at, id, commits, request)


def steps(world: World) -> Iterator[Step]:
    """Yield every enabled transition."""
    for who in range(len(world.clients)):
        yield from steps_of(world, who)
    for request in world.net:
        yield _by_group(world, f"{request[0]} {request[2:]} arrives at {request[1]}", deliver(world, request))
    for at, group in enumerate(world.groups):
        for txn in group.prepared:  # recovery: the leader queries the coordinator, then resolves
            asked, commits = (world, False) if "parts end by themselves" in MUTATIONS else query_status(world, txn.id)
            resolution = "END", at, txn.id, commits
            if resolution not in world.net:
                yield Step(f"{at} asks about {txn.id}: {commits}", asked._replace(net=asked.net | {resolution}))
        for id, others in group.commit_records:  # the client or the leader sends END to all participants, then FORGET
            ends = {("END", other, id, True) for other in others}
            if not ends <= world.net and any(txn.id == id for other in others for txn in world.groups[other].prepared):
                yield Step(f"{at} sends END for {id}", world._replace(net=world.net | ends))
            all_resolved = not any(txn.id == id for other in others for txn in world.groups[other].prepared)
            if all_resolved or "forgets too early" in MUTATIONS:
                later = set_group(
                    world, at, group._replace(commit_records=group.commit_records - {(id, others)}), ("FORGET", id)
                )
                yield Step(f"{at} forgets {id}", later)
        if group.lease == 1:
            ended = set_group(world, at, group._replace(lease=2), ("END OF LEASE", at))
            yield _by_group(world, f"the lease of {at} ends", delete_if_expired(ended, at))
        if group.hold:
            yield Step(f"the hold of {at} expires", set_group(world, at, group._replace(hold=0)))
        for who, session in enumerate(group.sessions):
            if world.expiries and session is not None:
                lost = group._replace(sessions=put(group.sessions, who, None))
                if "decision ends with its record" in MUTATIONS:
                    lost = lost._replace(
                        commit_records=frozenset(each for each in lost.commit_records if each[0][1] != who)
                    )
                later = set_group(world, at, lost, ("EXPIRE", at, session.name))._replace(expiries=world.expiries - 1)
                yield Step(f"the session of {who} at {at} expires", later)


def _by_group(world: World, text: str, later: World) -> Step:
    """Build a group's step. Deleting a key on lease expiry counts as a call in the black-box check."""
    deleted = tuple((at, 0) for at, value in enumerate(later.db) if value != world.db[at] and not value)
    is_expiry = deleted and later.committed == world.committed
    return Step(text, later, len(world.clients), ((), deleted)) if is_expiry else Step(text, later)


def prune(world: World) -> World:
    """Drop requests that can no longer have any effect. `--random` keeps them, which validates this reduction."""
    kept = set()
    for request in world.net:
        if request[0] != "END":
            _, at, who, name, number, *_ = request
            session = world.groups[at].sessions[who]
            is_possible = session is not None and session.name == name and number >= session.floor
            if (is_possible and answer_in(session, number) is None) or "prepare without a session" in MUTATIONS:
                kept.add(request)
    coming = {(request[1], request[5].id) for request in kept if request[0] == "PREPARE"}
    for request in world.net:
        if request[0] == "END":
            _, at, id, _ = request
            is_there = any(txn.id == id for txn in world.groups[at].prepared)
            if is_there or (at, id) in coming or "parts go by client" in MUTATIONS:
                kept.add(request)
    return world._replace(net=frozenset(kept), did=())


# --- Searches ---------------------------------------------------------------------------------------------------------

BOTH, BACK = Transact((0, 1), (0, 1), tries=2), Transact((1, 0), (1, 0), tries=2)
SCENES: dict[str, tuple[Any, ...]] = {  # (groups, session expiries, *clients)
    "a transaction and a reader": (2, 1, BOTH._replace(tries=3), Get((1, 0, 1))),
    "two transactions": (2, 1, BOTH, BACK._replace(tries=1)),
    "two transactions and a reader": (2, 0, BOTH._replace(tries=1), BACK, Get((0, 1))),
    "write skew": (2, 1, Transact((0, 1), (0,)), Transact((1, 0), (1,), tries=1)),
    "a lock checked elsewhere": (2, 1, Transact((1, 0), (1,)), Put(0, (5, 6)), Get((1, 0))),
    "a write without reads": (2, 1, Transact((), (0, 1)), Put(1, (5, 6)), Get((1, 0))),
    "keys with leases": (2, 0, BOTH._replace(binds=True), Get((1, 0, 1))),
    "two calls": (2, 1, BOTH._replace(calls=2), Put(1, (5,))),
    "three groups": (3, 1, Transact((0, 1, 2), (0, 1, 2)), Get((2, 1, 0))),
    "a ring of transactions": (3, 0, *(Transact((), (a, b), tries=1) for a, b in ((0, 1), (1, 2), (2, 0)))),
    "a scan and a transaction": (2, 1, BOTH, Put(0, (7,)), Scan((1, 0))),
    "a scan and writers": (2, 0, Put(0, (1, 0, 2)), Put(1, (1, 2)), Scan((0, 1))),
    "a scan that holds writes back": (2, 0, BOTH._replace(tries=1), Put(0, (7,)), Scan((1, 0), 1)),
    "a scan takes a turn during a commit": (2, 0, Transact((), (0, 1), tries=1), Scan((0,), 1)),
}
KNOWN = {  # each mutation, and a scene that exposes it
    "reads ignore parts": "a transaction and a reader",
    "reads trust all parts": "a transaction and a reader",
    "writes ignore parts": "a write without reads",
    "checks are not locked": "write skew",
    "commits before all are ready": "a transaction and a reader",
    "parts end by themselves": "a transaction and a reader",
    "ask leaves no trace": "a transaction and a reader",
    "runs again without an answer": "a transaction and a reader",
    "forgets too early": "a transaction and a reader",
    "decision ends with its record": "a transaction and a reader",
    "commit moves to a new session": "a transaction and a reader",
    "prepare without a session": "a write without reads",
    "parts go by client": "two calls",
    "parts ignore the end of leases": "keys with leases",
    "no second round": "a scan and writers",
    "scan compares values": "a scan and writers",
    "confirmations stay": "a scan and writers",
    "scan ignores parts": "a scan and a transaction",
    "holds are trusted": "a scan that holds writes back",
    "a commit is refused outside the log": "a scan takes a turn during a commit",
}
RANDOM_SCENE = (
    *(3, 2, Transact((0, 1), (0, 1), 2, 4), Transact((2, 0, 1), (2, 1), 2, 4), Transact((), (1, 2), 2, 3)),
    *(Put(0, (7, 8)), Get((0, 1, 2, 1)), Scan((2, 0, 1))),
)
RARE = "drops", "asks", "expire", "waited"  # down-weighted, or random schedules would rarely commit


def initial_state(groups: int, expiries: int, *clients: Any) -> World:
    """Return the initial state of a scene."""
    has_scan = any(isinstance(client, Scan) for client in clients)
    has_leases = any(getattr(client, "binds", False) for client in clients)
    group = Group(position=int(has_scan), sessions=(None,) * len(clients), lease=int(has_leases))
    return World((group,) * groups, clients, (0,) * groups, expiries=expiries)


def explore(world: World, states_max: int = 1_000_000) -> tuple[int, str, list[str]]:
    """Search all reachable states breadth-first. Return the state count, any violation, and the trace to it."""
    before: dict[World, tuple[World, str] | None] = {world: None}
    queue = deque([world])
    while queue and len(before) < states_max:
        at = queue.popleft()
        try:
            check_recovery(at)
            for step in steps(at):
                new = prune(step.world)
                if new not in before:
                    before[new] = at, step.text
                    queue.append(new)
        except InvariantViolation as why:
            path, found = [], before[at]
            while found is not None:
                path.append(found[1])
                found = before[found[0]]
            return len(before), str(why), path[::-1]
    return len(before), "stopped at the limit" if queue else "", []


def random_walk(scene: tuple[Any, ...], seed: int, length: int) -> Iterator[Step]:
    """Yield the steps of a random walk."""
    rng, world = random.Random(seed), initial_state(*scene)
    for _ in range(length):
        possible = list(steps(world))
        if not possible:
            return
        weights = [0.05 if any(word in step.text for word in RARE) else 3 - 2 * (step.who is None) for step in possible]
        step = rng.choices(possible, weights)[0]
        yield step
        world = step.world._replace(did=())


def random_schedule(scene: tuple[Any, ...], seed: int, length: int = 150) -> tuple[str, int, int]:
    """Run a random schedule and check its history. Return any violation, and the numbers of calls and commits."""
    world = initial_state(*scene)
    begun: dict[int, int] = {}
    calls: list[Any] = []  # (start, end, outcome unknown, reads, writes)
    for at, step in enumerate(random_walk(scene, seed, length)):
        world = step.world
        if step.who is not None:
            begun.setdefault(step.who, at)
            if step.result is not None:
                began = begun.pop(step.who)
                if step.result[0] == "unknown":
                    calls.append((began, length, True, *step.result[1:]))
                elif step.result[0] != "failed":
                    calls.append((began, at, False, *step.result))
    for who, began in begun.items():
        client = world.clients[who]
        if isinstance(client, Transact) and client.step == "commit":
            writes = tuple((key, new_value(client, who, key)) for key in client.writes)
            calls.append((began, length, True, tuple(zip(client.reads, client.values, strict=True)), writes))
    is_valid = is_serializable(calls, (0,) * len(world.groups), check_recovery(world))
    return "" if is_valid else "no order explains the results", len(calls), len(world.committed)


def random_schedules(scene: tuple[Any, ...], count: int) -> str:
    """Run random schedules until one fails, and return a summary."""
    calls = commits = 0
    for seed in range(count):
        try:
            why, made, committed = random_schedule(scene, seed)
        except InvariantViolation as violation:
            why, made, committed = str(violation), 0, 0
        calls, commits = calls + made, commits + committed
        if why:
            return f"schedule {seed}: {why}"
    return f"{count:,} random schedules with {calls:,} calls and {commits:,} commits are sound"


def scan_under_load(seed: int, length: int = 2000) -> int:
    """Return the steps that a scan takes against continuous writers that are ten times faster; 0 if it starves."""
    rng, values = random.Random(seed), tuple(range(length))
    pairs = (0, 1), (1, 2)
    writers = *(Transact(keys, keys, length, length) for keys in pairs), Put(0, values), Put(2, values)
    world = initial_state(3, 0, *writers, Scan((0, 1, 2)))
    for at in range(1, length):
        possible = [step for step in steps(world) if not any(word in step.text for word in RARE)]
        weights = [0.1 if step.who == len(writers) else 1 for step in possible]
        world = prune(rng.choices(possible, weights)[0].world)
        if world.clients[-1].is_done:
            return at
    return 0


def is_serializable(calls: list[Any], db: tuple[int, ...], last: tuple[int, ...]) -> bool:
    """Return whether some order of the calls produces their results and the final state `last`."""
    tried = set()

    def search(left: frozenset[int], db: tuple[int, ...]) -> bool:
        if db == last and all(calls[each][2] for each in left):
            return True
        if (left, db) in tried:
            return False
        tried.add((left, db))
        until = min(calls[each][1] for each in left) if left else 0
        for each in left:
            began, _, _, reads, writes = calls[each]
            if began <= until and all(db[key] == value for key, value in reads):
                new = db
                for key, value in writes:
                    new = put(new, key, value)
                if search(left - {each}, new):
                    return True
        return False

    return search(frozenset(range(len(calls))), db)
