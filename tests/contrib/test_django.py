"""The cache and the sessions, through Django itself and against a real server."""

import asyncio
import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.middleware import SessionMiddleware
from django.core.cache import InvalidCacheBackendError, caches
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory

from madkv import BlockingClient, InvalidArgument, OutOfSpace, TimedOut
from madkv.contrib.django import DELETE_KEYS_MAX, MadKVCache, SessionStore
from madkv.limits import VALUE_BYTES_MAX
from tests.contrib.conftest import WallClock
from tests.contrib.django_settings import DAY, configured

THREADS = 4


@pytest.fixture
def cache(madkv_address: str) -> Iterator[MadKVCache]:
    with configured(madkv_address):
        yield caches["default"]


class Removed:
    """Its pickle needs a module that does not exist."""

    def __reduce__(self) -> tuple[Any, ...]:
        return __import__, ("removed_by_a_deployment",)


def ttls(store: BlockingClient) -> list[float | None]:
    return [store.seconds_left(key) for key, _ in store.pairs()]


def test_values_come_back_as_they_were_set(cache: MadKVCache) -> None:
    values = {"none": None, "bool": True, "bytes": b"\0\n", "größe": {"a": [1.5]}, "\udc80": 0}
    assert cache.set_many(values) == []
    assert cache.get_many(iter([*values, "missing"])) == values
    assert (cache.get("none", "default"), cache.get("missing", "default")) == (None, "default")
    assert cache.get("bool") is True and cache.get("bool", version=2) is None
    assert (cache.delete("none"), cache.delete("none"), "none" in cache) == (True, False, False)


def test_entries_expire_by_the_wall_clock(cache: MadKVCache, clock: WallClock, madkv_store: BlockingClient) -> None:
    cache.set("key", 1, 1000)
    clock.now += 999
    assert cache.incr("key") == 2
    cache.store.expire(next(iter(madkv_store.pairs()))[0], None)  # as if the partition had lost its leader
    clock.now += 1
    assert (cache.get("key"), cache.get_many(["key"]), "key" in cache, cache.touch("key")) == (None, {}, False, False)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("key")
    assert (cache.add("key", 3), cache.add("key", 4), cache.get("key")) == (True, False, 3)


@pytest.mark.parametrize(("timeout", "ttl"), [(90 * DAY, 90 * DAY), (None, None), (100 * 365 * DAY, None)])
def test_every_write_sets_the_ttl(cache: MadKVCache, timeout: int | None, ttl: int | None) -> None:
    cache.set("set", 1, timeout)
    cache.add("add", 1, timeout)
    cache.set_many({"many": 1, "incr": 1}, timeout)
    cache.incr("incr")
    cache.set("touch", 1, 1000)
    assert cache.touch("touch", timeout)
    assert ttls(cache.store) == [ttl and pytest.approx(ttl, abs=300)] * 5
    assert cache.get_many(["touch", "incr"]) == {"touch": 1, "incr": 2}


@pytest.mark.parametrize("timeout", [0, -1])
def test_a_timeout_of_zero_removes_an_entry_even_for_a_slow_clock(
    cache: MadKVCache, clock: WallClock, timeout: int
) -> None:
    cache.set_many({"set": 1, "touch": 1})
    cache.set("set", 2, timeout)
    assert cache.touch("touch", timeout) and cache.add("add", 1, timeout)
    clock.now -= 60
    assert cache.get_many(["set", "touch", "add"]) == {}


def test_add_and_incr_are_atomic(cache: MadKVCache) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        assert sum(pool.map(lambda n: cache.add(f"key{n // THREADS}", 0), range(10 * THREADS))) == 10
        assert sorted(pool.map(lambda _: cache.incr("key0"), range(40))) == list(range(1, 41))


def test_aincr_is_atomic_and_keeps_the_timeout(cache: MadKVCache) -> None:
    async def count() -> list[int]:
        return await asyncio.gather(*(cache.aincr("key") for _ in range(5)))

    cache.set("key", 0, None)
    assert sorted(asyncio.run(count())) == [1, 2, 3, 4, 5]
    assert ttls(cache.store) == [None]


@pytest.mark.parametrize("timeout", [None, DAY])
def test_a_change_of_version_keeps_the_timeout(cache: MadKVCache, clock: WallClock, timeout: int | None) -> None:
    cache.set("key", 1, timeout)
    assert (cache.incr_version("key", 3), asyncio.run(cache.aincr_version("key", version=4))) == (4, 5)
    assert (cache.decr_version("key", version=5), cache.incr_version("key", 0, version=4)) == (4, 4)
    assert ttls(cache.store) == [timeout and pytest.approx(timeout, abs=300)]
    clock.now += DAY - 1
    assert cache.get("key", version=4) == 1
    with pytest.raises(ValueError, match="not found"):
        cache.incr_version("key")


def test_deleting_an_expired_entry_returns_false(cache: MadKVCache, clock: WallClock) -> None:
    cache.set("key", 1, 1000)
    clock.now += 1000
    assert not cache.delete("key")
    assert ttls(cache.store) == []


def test_clear_touches_only_its_own_prefix(madkv_address: str, madkv_store: BlockingClient) -> None:
    prefixes = "", "shop", "shop/sessions", "shop:1", "shops"
    for cleared in prefixes:
        madkv_store.put("django", "not a cache entry")
        backends = {prefix: MadKVCache(madkv_address, {"KEY_PREFIX": prefix}) for prefix in prefixes}
        for backend in backends.values():
            backend.set("key", 1, version=7)
        backends[cleared].clear()
        assert [prefix for prefix, backend in backends.items() if not backend.has_key("key", 7)] == [cleared]
        assert madkv_store.get("django")


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_long_keys_are_distinct_and_can_be_deleted(cache: MadKVCache, madkv_store: BlockingClient) -> None:
    values = {"k" * (490 + n % 20) + str(n): n for n in range(2 * DELETE_KEYS_MAX + 2)}
    cache.set_many(values)
    assert cache.get_many(values) == values
    *deleted, kept = values
    cache.delete_many(deleted)
    assert list(cache.get_many(values)) == [kept]
    cache.clear()
    assert list(madkv_store.pairs()) == []


def test_a_value_that_is_too_long_is_refused_and_its_old_entry_deleted(cache: MadKVCache) -> None:
    cache.set_many(dict.fromkeys(["one", "many", "short", "added"], "old"))
    with pytest.raises(InvalidArgument):
        cache.set("one", bytes(VALUE_BYTES_MAX))
    with pytest.raises(InvalidArgument):
        cache.set_many({"many": bytes(VALUE_BYTES_MAX), "short": "new"})
    assert not cache.add("added", bytes(VALUE_BYTES_MAX))
    assert cache.get_many(["one", "many", "short", "added"]) == {"short": "new", "added": "old"}


def test_a_cached_db_session_that_is_too_long_is_read_from_the_database(cache: MadKVCache) -> None:
    session, data = cached_db.SessionStore("akeyofsomeuser"), {"step": 2, "upload": "x" * VALUE_BYTES_MAX}
    cache.set(session.cache_key, {"step": 1})
    cache.set(session.cache_key, data)  # as `save` does
    row = mock.Mock(session_data=session.encode(data), expire_date=DAY)
    with mock.patch.object(session, "_get_session_from_db", return_value=row):
        assert session["step"] == 2


def test_a_full_disk_leaves_no_old_entry(cache: MadKVCache) -> None:
    cache.set("key", "old")
    with mock.patch.object(cache.store, "put_many", side_effect=OutOfSpace("full")), pytest.raises(OutOfSpace):
        cache.set("key", "new")
    assert "key" not in cache


def test_the_asynchronous_bulk_methods_make_one_call_each(cache: MadKVCache) -> None:
    values = {f"key{number}": number for number in range(50)}
    cache.store = mock.Mock(wraps=cache.store)
    assert asyncio.run(cache.aset_many(values, version=2)) == []
    assert asyncio.run(cache.aget_many(values, version=2)) == values
    asyncio.run(cache.adelete_many(values, version=2))
    assert [name for name, *_ in cache.store.method_calls] == ["put_many", "get_many", "transact"]
    assert cache.get_many(values, version=2) == {}


def test_bulk_calls_without_keys_need_no_store(silent_address: str) -> None:
    cache = MadKVCache(silent_address, {"OPTIONS": {"timeout": 0.05}})
    assert (cache.get_many([]), cache.set_many({}), cache.delete_many([])) == ({}, [], None)


@pytest.mark.parametrize("prefix", [None, 7])
def test_settings_are_read_as_by_the_backends_of_django(madkv_address: str, prefix: object) -> None:
    options = dict.fromkeys(["timeout", "tls", "fail_fast", "ignore_outages"])
    for location in (None, [], madkv_address):
        cache = MadKVCache(location, {"KEY_PREFIX": prefix, "TIMEOUT": None, "KEY_FUNCTION": None, "OPTIONS": options})
        assert cache.add("key", 1) and pickle.loads(pickle.dumps(cache)).get("key") == 1
        cache.clear()
    assert MadKVCache("kv0:1;kv1:1", {}).store is MadKVCache(["kv0:1", "kv1:1"], {}).store


def test_the_backend_timeout_is_relative_and_can_be_overridden(cache: MadKVCache) -> None:
    assert [cache.get_backend_timeout(each) for each in (10, -5, None)] == [10, 0, None]
    with mock.patch.object(cache, "get_backend_timeout", return_value=DAY):
        cache.set("key", 1, 1000)
    assert ttls(cache.store) == [pytest.approx(DAY, abs=300)]


def test_an_entry_that_cannot_be_unpickled_can_be_found_and_deleted(cache: MadKVCache) -> None:
    cache.set("key", Removed())
    with pytest.raises(ImportError):
        cache.get("key")
    assert asyncio.run(cache.ahas_key("key")) and cache.touch("key") and cache.delete("key")
    cache.store.put("django//:1:key", "junk")
    assert cache.get("key") is None and cache.add("key", 1)


def test_threads_and_requests_share_one_client(cache: MadKVCache, madkv_address: str) -> None:
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(lambda: caches["default"]).result()
    assert other is not cache and other.store is cache.store
    assert MadKVCache([madkv_address], {}).store is cache.store
    assert MadKVCache(madkv_address, {"OPTIONS": {"timeout": 1}}).store is not cache.store


def test_an_unknown_option_is_refused(madkv_address: str) -> None:
    with pytest.raises(InvalidCacheBackendError, match="no option TLS"):
        MadKVCache(madkv_address, {"OPTIONS": {"TLS": None}})


def visit(session_key: str) -> tuple[int, str]:
    """Make a request that counts visits in its session. Return the count, and the session's key."""

    def view(request: HttpRequest) -> HttpResponse:
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(request.session["visits"])

    response = SessionMiddleware(view)(RequestFactory().get("/", HTTP_COOKIE=f"sessionid={session_key}"))
    return int(response.content), response.cookies["sessionid"].value


def test_a_session_lasts_for_its_age(cache: MadKVCache, clock: WallClock) -> None:
    visits, key = visit("madeupbythebrowser")
    assert visits == 1 and key != "madeupbythebrowser"
    clock.now += 89 * DAY
    assert visit(key) == (2, key)
    assert asyncio.run(SessionStore(key).aget("visits")) == 2
    clock.now += 90 * DAY
    visits, new_key = visit(key)
    assert visits == 1 and new_key != key


def test_a_session_that_cannot_be_unpickled_starts_afresh(cache: MadKVCache) -> None:
    _, key = visit("")
    cache.set(SessionStore(key).cache_key, {"visits": 5, "basket": Removed()})
    assert asyncio.run(SessionStore(key).aget("visits")) is None
    visits, new_key = visit(key)
    assert visits == 1 and new_key != key


def test_an_outage_logs_nobody_out(silent_address: str) -> None:
    with configured(silent_address, timeout=0.05):
        session = SessionStore("akeyofsomeuser")
        with pytest.raises(TimedOut):
            session.get("user")
        with pytest.raises(TimedOut):
            asyncio.run(session.aget("user"))
        assert not session.is_empty(), "the middleware would delete the cookie"
