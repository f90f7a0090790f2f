"""With 150 ms between the replicas, a call takes about one round trip, however many others are in flight."""

import pytest

from madkv.replica.interfaces import LONG_ROUND_TRIP_SECONDS
from madkv.wire.writes import PUT, single
from tests.simulation.test_scenes import LoadedScene


def latencies(round_trip, call):
    """Return the scene, and the sorted latencies of ten clients that call at random times."""
    scene, taken = LoadedScene(long_round_trip_seconds=LONG_ROUND_TRIP_SECONDS), []
    world, send = scene.world, scene.network.send
    scene.network.conditions.delay_max = 0.0001
    scene.network.send = lambda *arguments, **more: world.later(round_trip / 2, lambda: send(*arguments, **more))
    scene.run_for(40)  # for the measurements on the short link to be forgotten

    def start():
        def done(outcome):
            assert not isinstance(outcome, Exception), outcome
            taken.append(world.now - began)
            world.later(world.rng.uniform(0, round_trip), start)

        began = world.now
        call(scene.replica(scene.first), done)

    for _ in range(10):
        start()
    scene.until(lambda: len(taken) > 300, 30)
    return scene, sorted(taken)


def put(replica, done):
    replica.propose(single(PUT, b"key", b"value"), done)


def get(replica, done):
    replica.read(b"key", done)


@pytest.mark.parametrize("call", [put, get])
def test_calls_overlap_their_round_trips(call):
    _, taken = latencies(0.15, call)
    assert 0.15 < taken[len(taken) // 2] < 1.15 * 0.15
    assert taken[-1] < 1.3 * 0.15


def test_on_a_local_network_one_batch_is_in_flight():
    scene, _ = latencies(0.002, put)
    assert not scene.replica(scene.first)._overlap.interval_seconds
