"""Measure a rate limiter that counts each request for its user and for the whole site, through several gateways.

It is compared, in turns, with one that has only the site's counter. Both must get no timeout and admit exactly their
limits, and the one with two keys must reach half the rate of the other.

With `outage` or `kills`, it also measures the backends for limits and Django, which need no gateway, while their store
fails. After the first timeout of an outage they must fail fast, and a leader's death must cause no timeout.
"""

import argparse
import random
import selectors
import statistics
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from madkv.errors import MadKVError
from madkv.local.cluster import ClusterError
from madkv.local.interrupts import interrupt_on_terminate
from madkv.node.process import raise_file_limit
from tools.bench.backend_outages import measure_leader_kills, measure_outage
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.verdict import judge_time
from tools.harness.gateway import ANSWER_SECONDS_MAX, ErrorReply, RespClient, request, running_gateway
from tools.harness.machines import Machines

COMMAND = "./justw bench::gateway-limiter"
LIMITER = """for at, key in ipairs(KEYS) do
    if tonumber(redis.call('get', key) or 0) >= tonumber(ARGV[at]) then return 0 end
end
for _, key in ipairs(KEYS) do
    if redis.call('incr', key) == 1 then redis.call('expire', key, 3600) end
end
return 1"""
USERS, HEAVY_USERS, USER_LIMIT = 100_000, 5, 20
HEAVY_SHARE = 0.1
"""The share of requests that come from the few users who reach their limit."""
SITE_SHARE = 0.8
"""The site's limit, as a share of the requests."""
CALLS_MIN = 2000
"""With fewer, the site might reach its limit before any user does."""
RATIO_MIN = 0.5


class Result(NamedTuple):
    """What one run has measured."""

    rate: float
    timeouts: int
    is_exact: bool


def _send_all(clients: list[RespClient], requests: list[bytes], replied: Callable[[int, object], None]) -> None:
    """Keep one request in flight on each connection, and pass on each reply with the index of its request."""
    waiting, in_flight = list(enumerate(requests))[::-1], {}

    def send(client: RespClient) -> None:
        if waiting:
            in_flight[client], data = waiting.pop()
            client.socket.sendall(data)

    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            send(client)
        while in_flight:
            if not (ready := selector.select(ANSWER_SECONDS_MAX)):
                raise ClusterError("the gateways do not answer")
            for key, _ in ready:
                replied(in_flight.pop(key.data), key.data.read())
                send(key.data)


def measure(clients: list[RespClient], window: str, calls: int, has_user_key: bool) -> Result:
    """Send `calls` requests to a limiter whose keys start with `window`, and print the result."""
    site_limit = int(SITE_SHARE * calls)
    users = [random.randrange(HEAVY_USERS if random.random() < HEAVY_SHARE else USERS) for _ in range(calls)]
    requests = [
        request("eval", LIMITER, 2, f"{window}/user/{user}", f"{window}/site", USER_LIMIT, site_limit)
        if has_user_key
        else request("eval", LIMITER, 1, f"{window}/site", site_limit)
        for user in users
    ]
    replies: dict[int, object] = {}
    began = time.monotonic()
    _send_all(clients, requests, replies.__setitem__)
    rate = calls / (time.monotonic() - began)
    timeouts = [reply.text for reply in replies.values() if isinstance(reply, ErrorReply)]
    if others := [text for text in timeouts if not text.startswith("TIMEOUT")]:
        raise ClusterError(f"a gateway replied {others[0]}")
    admitted = Counter(users[index] for index, reply in replies.items() if reply == 1)
    is_exact, text = admitted.total() == site_limit, f"admitted {admitted.total():,} of the site's {site_limit:,}"
    if has_user_key:
        most = max(admitted.values(), default=0)
        is_exact &= most == USER_LIMIT
        text += f", and up to {most} of a user's {USER_LIMIT}"
    print(f"{'two keys' if has_user_key else 'one key':8} {rate:6,.0f}/s, {len(timeouts)} timeouts, {text}", flush=True)
    return Result(rate, len(timeouts), is_exact)


def _run(options: argparse.Namespace) -> tuple[bool, bool]:
    """Return whether the limiters were fast enough, and whether they were exact."""
    raise_file_limit(2 * options.connections)
    with ExitStack() as stack:
        root = Path(stack.enter_context(TemporaryDirectory(prefix="madkv-limiter-")))
        store = stack.enter_context(Machines(root, 1))
        ports = [
            stack.enter_context(running_gateway(store.address, root / f"gateway{number}.log", "--prefix", "web/")).port
            for number in range(options.gateways)
        ]
        clients = [stack.enter_context(RespClient(ports[at % len(ports)])) for at in range(options.connections)]
        runs = [
            (measure(clients, f"one{run}", options.calls, False), measure(clients, f"two{run}", options.calls, True))
            for run in range(options.runs)
        ]
    ratio = statistics.median([two.rate / one.rate for one, two in runs])
    print(f"Two keys reach {ratio:.2f} of the rate of one (at least {RATIO_MIN})")
    results = [each for run in runs for each in run]
    is_fast = ratio >= RATIO_MIN and not any(each.timeouts for each in results)
    # A request that timed out may or may not have been counted, so such a run cannot be judged.
    return is_fast, all(each.is_exact or each.timeouts for each in results)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return the exit status: 1 if a bound is violated."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--calls", type=whole, default=10_000, help="calls per measurement (default: %(default)s)")
    parser.add_argument("--runs", type=whole, default=3, help="runs to take the median of (default: %(default)s)")
    parser.add_argument("--connections", type=whole, default=200, help="to all gateways (default: %(default)s)")
    parser.add_argument("--gateways", type=whole, default=2, help="processes (default: %(default)s)")
    parser.add_argument("--outage", type=whole, default=0, help="seconds of each outage (default: no outage)")
    parser.add_argument("--kills", type=whole, default=0, help="number of leader kills (default: %(default)s)")
    add_shared(parser, "time-bounds")
    options = parser.parse_args(argv)
    if min(options.runs, options.connections, options.gateways) < 1 or options.calls < CALLS_MIN:
        parser.error(f"runs, connections and gateways must be at least 1, and calls at least {CALLS_MIN}")
    interrupt_on_terminate()
    try:
        is_fast, is_exact = _run(options)
        if options.outage:
            for is_frozen in (False, True):
                is_fast &= measure_outage(options.outage, is_frozen=is_frozen)
        if options.kills:
            is_fast &= measure_leader_kills(options.kills)
    except MadKVError as error:
        complain(f"{COMMAND}: {error}")
        return 1
    print(f"bounds: {'kept' if is_fast and is_exact else 'NOT KEPT'}")
    return 0 if judge_time(options, is_fast) and is_exact else 1


if __name__ == "__main__":
    run_tool(COMMAND, main)
