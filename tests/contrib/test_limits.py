"""The storage, through `limits` and Flask-Limiter themselves and against a real server."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import Flask
from flask_limiter import Limiter
from limits import parse
from limits.aio.strategies import STRATEGIES as ASYNC_STRATEGIES
from limits.errors import StorageError
from limits.storage import SlidingWindowCounterSupport, storage_from_string
from limits.strategies import RateLimiter

from madkv import BlockingClient, InvalidArgument, TimedOut
from madkv.contrib.limits import GRACE_SECONDS, MadKVStorage
from tests.contrib.conftest import WallClock
from tests.contrib.strategies import STRATEGIES

HOUR = 3600
LIMIT = parse("10/hour")
"""The clock starts at the full hour."""
CLEARS_SLIDING_WINDOWS = hasattr(SlidingWindowCounterSupport, "clear_sliding_window")
"""Whether a limiter's `clear` calls that method. With an older `limits`, the application has to."""

pytestmark = pytest.mark.usefixtures("clock")


def limiter_of(strategy: str, address: str, **options: float | str) -> RateLimiter:
    return STRATEGIES[strategy](storage_from_string(f"madkv://{address}", **options))


@pytest.fixture(params=STRATEGIES)
def limiter(request: pytest.FixtureRequest, madkv_address: str) -> RateLimiter:
    return limiter_of(request.param, madkv_address)


def admitted(limiter: RateLimiter, hits: int, user: str = "ada") -> int:
    return sum(limiter.hit(LIMIT, user) for _ in range(hits))


def test_concurrent_hits_get_exactly_the_limit(limiter: RateLimiter) -> None:
    with ThreadPoolExecutor(6) as pool:
        for user in ("ada", "bob", "e" * 600):
            assert sum(pool.map(admitted, [limiter] * 6, [3] * 6, [user] * 6)) == 10


def test_costs_count_until_the_limit_is_cleared(limiter: RateLimiter, clock: WallClock) -> None:
    assert limiter.get_window_stats(LIMIT, "ada").remaining == 10
    assert limiter.hit(LIMIT, "ada", cost=7) and limiter.hit(LIMIT, "bob", cost=10)
    assert limiter.test(LIMIT, "ada", cost=3) and not limiter.test(LIMIT, "ada", cost=4)
    assert not limiter.hit(LIMIT, "ada", cost=4)
    limiter.clear(LIMIT, "ada")
    if not CLEARS_SLIDING_WINDOWS:
        limiter.storage.clear_sliding_window(LIMIT.key_for("ada"), HOUR)
    assert (admitted(limiter, 11), admitted(limiter, 1, "bob")) == (10, 0)


@pytest.mark.parametrize(
    ("strategy", "counts", "reset_minute"),
    [
        ("fixed-window", [4, 6, 0, 10, 0, 10], 70),
        ("moving-window", [4, 6, 0, 4, 6, 10], 70),
        ("sliding-window-counter", [4, 6, 1, 1, 5, 10], 60),
    ],
)
def test_windows_follow_the_wall_clock(
    madkv_address: str, clock: WallClock, strategy: str, counts: list[int], reset_minute: int
) -> None:
    limiter, start, found = limiter_of(strategy, madkv_address), clock.now, []
    for minute, hits in ((10, 4), (40, 11), (63, 11), (71, 11), (101, 11), (300, 11)):
        clock.now = start + 60 * minute
        found.append(admitted(limiter, hits))
        if minute == 40:
            assert limiter.get_window_stats(LIMIT, "ada") == (start + 60 * reset_minute, 0)
    assert found == counts
    clock.now += 2 * HOUR
    assert limiter.get_window_stats(LIMIT, "ada").remaining == 10


def test_free_hits_take_no_space(limiter: RateLimiter, madkv_store: BlockingClient) -> None:
    assert admitted(limiter, 10) == 10
    before = list(madkv_store.pairs())
    assert limiter.hit(LIMIT, "ada", cost=0)
    assert list(madkv_store.pairs()) == before


def test_all_keys_outlive_their_window_and_then_expire(limiter: RateLimiter, madkv_store: BlockingClient) -> None:
    admitted(limiter, 2)
    ttls = [madkv_store.seconds_left(key) for key, _ in madkv_store.pairs()]
    assert ttls and all(HOUR < ttl <= 2 * HOUR + GRACE_SECONDS for ttl in ttls)


def test_strategies_and_prefixes_do_not_disturb_each_other(madkv_address: str, madkv_store: BlockingClient) -> None:
    madkv_store.put("limits", "not a rate limit")
    ours, theirs = ([limiter_of(each, madkv_address, key_prefix=name) for each in STRATEGIES] for name in ("a", "a/b"))
    assert [admitted(each, 11) for each in ours + theirs] == [10] * 6
    assert ours[0].storage.reset() == 4
    assert [admitted(each, 1) for each in ours + theirs] == [1, 1, 1, 0, 0, 0]
    assert madkv_store.get("limits")


def test_an_outage_is_reported(madkv_address: str, silent_address: str) -> None:
    assert MadKVStorage(f"madkv://{madkv_address}/").check()
    assert not MadKVStorage(f"madkv://{silent_address}", timeout=0.05).check()
    with pytest.raises(TimedOut):
        admitted(limiter_of("fixed-window", silent_address, timeout=0.05), 1)
    with pytest.raises(StorageError):
        admitted(limiter_of("moving-window", silent_address, timeout=0.05, wrap_exceptions=True), 1)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_flask_limiter_refuses_requests_over_the_limit(madkv_address: str, strategy: str) -> None:
    app = Flask(__name__)
    app.add_url_rule("/", "index", lambda: "hello")
    options = {"storage_uri": f"madkv://{madkv_address}", "strategy": strategy, "headers_enabled": True}
    Limiter(lambda: "ada", app=app, default_limits=["2/hour"], **options)
    responses = [app.test_client().get("/") for _ in range(3)]
    found = [(each.status_code, each.headers["X-RateLimit-Remaining"]) for each in responses]
    assert found == [(200, "1"), (200, "0"), (429, "0")]


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_asynchronous_storage_shares_the_limits_of_the_blocking_one(madkv_address: str, strategy: str) -> None:
    storage = storage_from_string(f"async+madkv://{madkv_address}", key_prefix="shop")
    limiter, blocking = ASYNC_STRATEGIES[strategy](storage), limiter_of(strategy, madkv_address, key_prefix="shop")

    async def use() -> None:
        assert await storage.check() and admitted(blocking, 3) == 3
        assert sum(await asyncio.gather(*(limiter.hit(LIMIT, "ada") for _ in range(12)))) == 7
        assert not await limiter.test(LIMIT, "ada")
        assert await limiter.get_window_stats(LIMIT, "ada") == blocking.get_window_stats(LIMIT, "ada")
        await limiter.clear(LIMIT, "ada")
        if not CLEARS_SLIDING_WINDOWS:
            await storage.clear_sliding_window(LIMIT.key_for("ada"), HOUR)
        assert await limiter.hit(LIMIT, "ada", cost=10) and await storage.reset() > 0

    for _ in range(2):  # in two event loops
        asyncio.run(use())


def test_the_asynchronous_storage_wraps_errors_once(silent_address: str) -> None:
    storage = storage_from_string(f"async+madkv://{silent_address}", timeout=0.05, wrap_exceptions=True)
    with pytest.raises(StorageError) as raised:
        asyncio.run(storage.incr("key", 1))
    assert isinstance(raised.value.storage_error, TimedOut) and not asyncio.run(storage.check())


def test_the_elastic_expiry_of_limits_4_is_refused(madkv_address: str) -> None:
    storage = storage_from_string(f"async+madkv://{madkv_address}")
    with pytest.raises(InvalidArgument, match="fixed-window-elastic-expiry is not supported"):
        asyncio.run(storage.incr("key", HOUR, elastic_expiry=True))
    assert asyncio.run(storage.incr("key", HOUR, elastic_expiry=False, amount=2)) == 2


def test_an_unused_sliding_window_has_no_time_left(madkv_address: str) -> None:
    storage = MadKVStorage(f"madkv://{madkv_address}", key_prefix=None)
    assert storage.get_sliding_window("key", HOUR) == (0, 0, 0, 0)
    storage.acquire_sliding_window_entry("key", 10, HOUR)
    assert storage.get_sliding_window("key", HOUR) == (0, 0, 1, 2 * HOUR)


def test_the_storage_has_the_attributes_that_flask_limiter_shows(madkv_address: str) -> None:
    storage = MadKVStorage(f"madkv://{madkv_address}", key_prefix="shop")
    assert (storage.storage, storage.key_prefix) == (storage.store, "shop")
