"""A follower is ready only while it could acknowledge a new write soon. Simulated machines with real peer links."""

from functools import partial
from types import SimpleNamespace

import pytest
from twisted.internet.task import LoopingCall

from madkv.limits import READY_LAG_SECONDS_MAX
from madkv.monitor.probes import BEHIND, process_not_ready
from madkv.raft.messages import Append, AppendReply, Heartbeat, SnapshotChunk
from madkv.raft.progress import Flow
from madkv.replica.interfaces import Tuning
from madkv.wire.writes import PUT, single
from tests.node import simulated_machines
from tests.node.simulated_machines import Store


def reasons(machine):
    return process_not_ready([node.internals() for node in machine.nodes])


def write(store, count=1):
    for _ in range(count):
        store.machines[0].hosts[0].replica.propose(single(PUT, b"key", bytes(1000)), lambda outcome: None)
        store.run(0.05)


def stays_unready(store, machine, seconds=10):
    """Return whether the machine is never ready, and in the end only because it is behind."""
    for _ in range(20 * seconds):
        store.run(0.05)
        if not reasons(machine):
            return False
    return reasons(machine) == [BEHIND]


def drop(monkeypatch, machine, is_dropped):
    """Have a machine's server lose these outgoing messages."""
    links = machine.hosts[0].links
    send = links.send
    monkeypatch.setattr(links, "send", lambda messages: send([each for each in messages if not is_dropped(each)]))


def carries_data(message):
    return isinstance(message, SnapshotChunk) or (isinstance(message, Append) and bool(message.entries))


@pytest.fixture
def store(tmp_path, monkeypatch):
    short = {"log_entries_kept": 20, "restart_ticks": 0, "flush_writes": 5}
    monkeypatch.setattr(simulated_machines, "Tuning", partial(Tuning, **short))
    store = Store(tmp_path, 3)
    store.until(lambda: not any(map(reasons, store.machines)), 2)
    return store


def test_a_restarted_follower_of_an_idle_group_is_ready_soon(store):
    machine = store.machines[2]
    for host in machine.hosts:
        host.replica.flush_soon()  # Otherwise it would ask for an Append anyway, to learn what is committed.
    store.run(1)
    machine.kill()
    machine.start()
    store.until(lambda: not reasons(machine), 2)


@pytest.mark.parametrize("absence", ["restart", "cut"])
@pytest.mark.parametrize(("writes", "flow"), [(2, Flow.PROBE), (60, Flow.SNAPSHOT)])
def test_a_follower_that_returns_is_not_ready_until_it_has_caught_up(store, monkeypatch, absence, writes, flow):
    machine, internet = store.machines[2], store.internet
    if absence == "restart":
        machine.kill()
    internet.cut |= {frozenset((machine.ip, other.ip)) for other in store.machines[:2]}
    internet.break_connections(machine.ip)
    store.run(READY_LAG_SECONDS_MAX)
    write(store, writes)
    with monkeypatch.context() as patch:
        drop(patch, store.machines[0], carries_data)
        internet.cut.clear()
        if absence == "restart":
            machine.start()
        assert stays_unready(store, machine)
        assert store.machines[0].hosts[0].replica.core.progress[machine.hosts[0].member].flow is flow
    store.until(lambda: not reasons(machine), 20)


@pytest.mark.parametrize("writes", [2, 60], ids=["log", "snapshot"])
def test_the_heartbeats_that_a_paused_follower_finds_do_not_make_it_ready(store, monkeypatch, writes):
    machine, queued = store.machines[2], []
    host = machine.hosts[0]
    with monkeypatch.context() as patch:
        patch.setattr(host, "receive", queued.append)
        patch.setattr(host.replica.core, "tick", lambda: None)
        store.run(READY_LAG_SECONDS_MAX + 1)
        write(store, writes)
    drop(monkeypatch, store.machines[0], carries_data)
    for message in queued:
        if isinstance(message, Heartbeat):
            host.receive(message)
    assert stays_unready(store, machine)


def test_heartbeats_alone_do_not_make_a_follower_ready_after_a_silence(store, monkeypatch):
    machine = store.machines[2]
    host = machine.hosts[0]
    receive = host.receive
    monkeypatch.setattr(host, "receive", lambda message: None)
    monkeypatch.setattr(host.replica.core, "tick", lambda: None)
    store.run(READY_LAG_SECONDS_MAX + 1)
    write(store, 2)
    monkeypatch.setattr(host, "receive", lambda message: isinstance(message, Heartbeat) and receive(message))
    assert stays_unready(store, machine)


def test_a_follower_is_behind_from_the_first_chunk_even_after_a_short_absence(store, monkeypatch):
    host = store.machines[2].hosts[0]
    with monkeypatch.context() as patch:
        patch.setattr(host, "receive", lambda message: None)
        write(store, 40)
    chunks = []
    monkeypatch.setattr(host, "_receive_chunk", lambda chunk: chunks.append(chunk))
    store.until(lambda: bool(chunks), 1)
    assert host.log_lag.is_behind


def test_a_follower_that_does_not_acknowledge_one_entry_is_not_ready(store, monkeypatch):
    with monkeypatch.context() as patch:
        drop(patch, store.machines[2], lambda each: isinstance(each, AppendReply))
        write(store)
        store.run(READY_LAG_SECONDS_MAX + 1)
        assert stays_unready(store, store.machines[2])
    store.until(lambda: not reasons(store.machines[2]), 2)


def test_a_follower_whose_entries_queue_up_on_the_link_is_not_ready(store, monkeypatch):
    """Each Append looks current when it arrives, since its commit index is as old as its entries."""
    links, began = store.machines[0].hosts[0].links, store.world.now
    send = links.send

    def send_slowly(messages):
        send([each for each in messages if each.to.replica != 2])
        store.world.later((store.world.now - began) / 2, send, [each for each in messages if each.to.replica == 2])

    monkeypatch.setattr(links, "send", send_slowly)
    write(store, 200)
    assert reasons(store.machines[2]) == [BEHIND]


def test_neither_writes_nor_a_handover_make_a_machine_lag(store):
    leader = store.machines[0].hosts[0]
    for number in range(200):
        if number == 100:
            assert leader.replica.transfer_leadership(store.machines[1].hosts[0].member)
        write(store)
        assert not any(host.log_lag.is_behind for machine in store.machines for host in machine.hosts)
    assert not leader.leads


def test_a_queued_snapshot_begins_once_its_group_cannot_commit_without_it(store):
    machine = store.machines[2]
    machine.kill()
    store.run(1)
    for number in range(30):  # One chunk would not wait.
        store.machines[0].hosts[0].replica.propose(single(PUT, b"%d" % number, bytes(50_000)), lambda outcome: None)
    write(store, 60)
    machine.start()
    other = LoopingCall(machine.snapshots.add, id, SimpleNamespace(offset=1, done=False))
    other.clock = machine.reactor
    other.start(1)
    assert stays_unready(store, machine)
    store.machines[1].kill()
    store.until(lambda: not machine.hosts[0].log_lag.is_behind, 4)
