"""Scenes about transactions, and about leases: keys that are bound to one are deleted when it ends."""

from typing import Any

from madkv.wire.transactions import (
    Change,
    Checks,
    Verdict,
    decode_number,
    decode_verdict,
    encode_number,
    encode_transaction,
)
from madkv.wire.writes import GRANT, PUT, RENEW, REVOKE, TRANSACT, single
from tools.scenes.scene import KEY, SOON_SECONDS, Scene, with_settings
from tools.sim.group import Machine

LIFE_SECONDS = 2
ENDED_SECONDS = 2 * LIFE_SECONDS + 1
"""After this long a lease has ended, also if clocks are slow and another replica leads by now."""


def _ask(scene: Scene, leader: Machine, kind: int, value: bytes) -> Any:
    return scene.propose(single(kind, KEY, value), leader)[0]


def _transact(scene: Scene, leader: Machine, value: bytes, lease: int = 0) -> Verdict:
    return decode_verdict(_ask(scene, leader, TRANSACT, encode_transaction(Checks(), [Change(KEY, value, lease)])))


def _bind(scene: Scene, leader: Machine) -> int:
    """Grant a lease, and bind the key to it; its number."""
    lease = decode_number(_ask(scene, leader, GRANT, encode_number(1000 * LIFE_SECONDS)))
    _transact(scene, leader, b"bound", lease)
    return lease


def _key_is_there(scene: Scene) -> bool:
    leader = scene.elect()
    assert leader.pairs is not None
    return leader.pairs.get(KEY) is not None


def transactions_exclude_each_other(scene: Scene) -> None:
    """Two clients have found a key absent. Each of them sets it in a transaction, on the condition that it still is."""
    leader = scene.elect()
    scene.raise_level()
    checks = Checks()
    checks.value_check(KEY, None)
    answers: list[list[bytes]] = []
    assert leader.replica is not None
    for value in (b"mine", b"no, mine"):
        transaction = encode_transaction(checks, [Change(KEY, value)])
        leader.replica.propose(single(TRANSACT, KEY, transaction), answers.append)
    assert scene.run_for(SOON_SECONDS, lambda: len(answers) == 2), "clients make no progress"
    done = [decode_verdict(answer[0]).conflict is None for answer in answers]
    assert done == [True, False], "two transactions are done that exclude each other"


def key_is_written_again(scene: Scene) -> None:
    """The key of a lease is written without one. Then the lease ends."""
    leader = scene.elect()
    scene.raise_level()
    _bind(scene, leader)
    _ask(scene, leader, PUT, b"later")
    scene.run_for(ENDED_SECONDS)
    assert _key_is_there(scene), "the end of a lease deletes a later value"


def key_is_written_again_in_a_transaction(scene: Scene) -> None:
    """The key of a lease is written in a transaction without one. Then the lease ends."""
    leader = scene.elect()
    scene.raise_level()
    _bind(scene, leader)
    _transact(scene, leader, b"later")
    scene.run_for(ENDED_SECONDS)
    assert _key_is_there(scene), "the end of a lease deletes a later value"


def leader_is_stopped(scene: Scene) -> None:
    """Its process is stopped for longer than a lease lives. The owner's renewal waits in a socket meanwhile."""
    leader = scene.elect()
    scene.raise_level()
    lease = _bind(scene, leader)
    scene.world.note("time passes", lambda: f"{leader} 10 seconds")
    leader.clock.jump(10.0)
    scene.run_for(0.1)
    assert _ask(scene, leader, RENEW, encode_number(lease)), "a lease ends that its owner renews in time"


def former_leader_has_leases(scene: Scene) -> None:
    """A leader has granted a lease, and another one leads when it ends."""
    leader = scene.elect()
    scene.raise_level()
    _bind(scene, leader)
    scene.elect([scene.hand_over(leader)])
    scene.run_for(ENDED_SECONDS)
    assert not _key_is_there(scene), "a lease that nobody renews does not end"


def leader_changes(scene: Scene) -> None:
    """A group has been there for a while when another leader is elected. The owner of a lease renews it there."""
    leader = scene.elect()
    scene.raise_level()
    scene.run_for(2 * ENDED_SECONDS)
    lease = _bind(scene, leader)
    heir = scene.elect([scene.hand_over(leader)])
    assert _ask(scene, heir, RENEW, encode_number(lease)), "a lease ends that its owner renews in time"
    scene.run_for(ENDED_SECONDS)
    assert not _key_is_there(scene), "a lease that nobody renews does not end"


@with_settings(flush_writes=1)
def group_starts_again(scene: Scene) -> None:
    """All replicas lose power after a lease has ended. The number of the next one has to fence the old one."""
    leader = scene.elect()
    scene.raise_level()
    lease = _bind(scene, leader)
    _ask(scene, leader, REVOKE, encode_number(lease))
    scene.run_for(SOON_SECONDS)
    scene.lose_power(*scene.machines)
    for machine in scene.machines:
        machine.start()
    assert _bind(scene, scene.elect()) > lease, "a token is given again"
