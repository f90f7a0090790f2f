"""The interfaces that users call: how each one connects, and how it runs concurrent tasks."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine
from queue import SimpleQueue
from threading import Thread
from typing import Any

from twisted.internet.defer import Deferred, DeferredQueue
from twisted.internet.task import deferLater

from madkv import AsyncClient, BlockingClient, TwistedClient
from madkv.trial_cluster.cluster import LOOPBACK
from tools.bench.features.adapters import Awaitables, Commands, django_client, finish, redis_client
from tools.bench.features.stores import Store
from tools.bench.peers.etcd_asyncio import AsyncEtcd
from tools.harness.gateway import MADKV

INTERFACES = "asyncio", "twisted", "blocking", "gateway", "django", "celery", "command"
ETCDCTL = {
    "get": "get --print-value-only",
    "put": "put",
    "list": "get --prefix --keys-only",
    "run_lock": "lock",
    "status": "endpoint status --cluster",
}
"""The commands of `madkv`, with their counterparts."""
TIMEOUT_SECONDS = 60
"""The manual advises a timeout, so its cost belongs in the figures."""

Task = Coroutine[Any, Any, None]


class Threads:
    """Runs each task in a thread. Its awaits block instead of suspending."""

    run = staticmethod(finish)

    def spawn(self, task: Task) -> None:
        Thread(target=finish, args=[task], daemon=True).start()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def queue(self) -> tuple[Callable[[None], None], Callable[[], Awaitable[None]]]:
        queue = SimpleQueue[None]()
        return queue.put, Awaitables(queue).get


class Asyncio:
    """Runs tasks on asyncio's event loop."""

    run = staticmethod(asyncio.run)
    sleep = staticmethod(asyncio.sleep)

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[None]] = []  # The event loop has only weak references.

    def spawn(self, task: Task) -> None:
        self._tasks.append(asyncio.create_task(task))

    def queue(self) -> tuple[Callable[[None], None], Callable[[], Awaitable[None]]]:
        queue = asyncio.Queue[None]()
        return queue.put_nowait, queue.get


class Twisted:
    """Runs tasks on the default reactor."""

    spawn = staticmethod(Deferred.fromCoroutine)

    def run(self, task: Task) -> None:
        _reactor().callWhenRunning(self.spawn, task)
        _reactor().run()

    def sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(_reactor(), seconds)

    def queue(self) -> tuple[Callable[[None], None], Callable[[], Awaitable[None]]]:
        queue = DeferredQueue[None]()
        return queue.put, queue.get


def _reactor() -> Any:
    from twisted.internet import reactor  # Imported after the fork, or all trials would share one epoll instance.

    return reactor


async def connect(interface: str, store: Store) -> Any:
    """Return a new client, whose methods are those of AsyncClient."""
    match interface:
        case "asyncio":
            return AsyncClient(store.address, timeout=TIMEOUT_SECONDS)
        case "twisted":
            return TwistedClient(_reactor(), store.address, timeout=TIMEOUT_SECONDS)
        case "blocking":
            return Awaitables(BlockingClient(store.address, timeout=TIMEOUT_SECONDS))
        case "gateway" if store.gateway:
            return redis_client(LOOPBACK, store.gateway.port)
        case "django":
            return django_client(store.address)
        case "command":
            lines = {name: [*MADKV, name.removeprefix("run_"), "--address", store.address] for name in ETCDCTL}
            return Commands(lines, await connect("asyncio", store))
        case "etcd":
            return await AsyncEtcd.connect(store.address)
        case "etcdctl":
            lines = {name: ["etcdctl", "--endpoints", store.address, *words.split()] for name, words in ETCDCTL.items()}
            return Commands(lines, await connect("etcd", store))
    return None  # Celery's workload has an application instead.


RUNTIMES: dict[str, type[Threads | Asyncio | Twisted]] = {"twisted": Twisted}
RUNTIMES |= dict.fromkeys(["asyncio", "command", "etcd", "etcdctl"], Asyncio)
RUNTIMES |= dict.fromkeys(["blocking", "gateway", "django", "celery"], Threads)
