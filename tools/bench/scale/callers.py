"""A closed loop of many callers. Each has a connection to every partition, and one call in flight."""

import select
import time
from itertools import cycle
from random import Random
from typing import NamedTuple

from tools.bench.generators import Zipfian, uniform
from tools.bench.scale.connections import TIMEOUT_SECONDS, Connection
from tools.harness.service import ServiceError

PAIRS = 9000
DRAWN_CALLS = 20_000
"""A round draws this many calls before it starts, and repeats them if it needs more."""


class Workload(NamedTuple):
    """A mix of Gets and Puts, on uniform or zipfian keys."""

    share_of_puts: float
    is_zipfian: bool = False


WORKLOADS = {"Get": Workload(0), "Put": Workload(1), "YCSB A": Workload(0.5, is_zipfian=True)}


class Round(NamedTuple):
    """The results of a round, which lasts until its last call has returned."""

    rate: float
    failed: int
    longest_seconds: float
    generator_cores: float


def keys_of(partitions: int) -> list[bytes]:
    """Return the keys of a store whose partition N starts at `pN`. They go round-robin over the partitions."""
    return [b"p%d/%06d" % (number % partitions, number) for number in range(PAIRS)]


def run_round(callers: list[list[Connection]], workload: Workload, seconds: float) -> Round:
    """Make calls for this long. A caller whose call fails makes no more. Raises ServiceError."""
    calls = cycle(_draw_calls(workload, partitions=len(callers[0])))
    owners = {each.socket.fileno(): (caller, each) for caller, own in enumerate(callers) for each in own}
    sent_at: dict[int, float] = {}
    latencies = []
    failed = 0

    def call(caller: int) -> None:
        partition, key, is_put = next(calls)
        sent_at[caller] = time.monotonic()
        if is_put:
            callers[caller][partition].put(key)
        else:
            callers[caller][partition].get(key)

    with select.epoll() as poller:
        for descriptor in owners:
            poller.register(descriptor, select.EPOLLIN)
        began = time.monotonic()
        cpu_before = time.process_time()
        for caller in range(len(callers)):
            call(caller)
        while sent_at:
            if time.monotonic() > began + seconds + TIMEOUT_SECONDS:
                raise ServiceError(f"{len(sent_at)} calls got no response within {TIMEOUT_SECONDS} s")
            for descriptor, _ in poller.poll(1):
                caller, connection = owners[descriptor]
                has_succeeded = connection.receive()
                if has_succeeded is None:
                    continue
                now = time.monotonic()
                latencies.append(now - sent_at.pop(caller))
                if not has_succeeded:
                    failed += 1
                    poller.unregister(descriptor)
                elif now < began + seconds:
                    call(caller)
        elapsed = time.monotonic() - began
        cores = (time.process_time() - cpu_before) / elapsed
    return Round((len(latencies) - failed) / elapsed, failed, max(latencies), cores)


def _draw_calls(workload: Workload, partitions: int) -> list[tuple[int, bytes, bool]]:
    """Return each call's partition, its key, and whether it is a Put."""
    random = Random()
    keys = keys_of(partitions)
    draw = Zipfian(random, PAIRS) if workload.is_zipfian else uniform(random, 0, PAIRS - 1)
    numbers = [draw() for _ in range(DRAWN_CALLS)]
    return [(number % partitions, keys[number], random.random() < workload.share_of_puts) for number in numbers]
