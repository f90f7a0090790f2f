"""Runs the calls of a blocking queue. The background thread is the worker, so a busy program keeps its jobs."""

import os
from datetime import timedelta
from functools import partial
from typing import Protocol, Self

from madkv.client.blocking.background import Background
from madkv.client.blocking.green import Opener
from madkv.client.coordination.transaction_base import Transaction
from madkv.client.core.inflight import Operation
from madkv.client.core.sync import SingleFlight
from madkv.client.io.interrupts import is_from_signal_handler
from madkv.client.queues.queue import Queue
from madkv.client.queues.stored import Job
from madkv.client.queues.worker import Claims, Settlement
from madkv.errors import TimedOut, WriteTimedOut
from madkv.limits import RELEASE_SECONDS_MAX


class Client(Protocol):
    """What a queue needs of its client."""

    def _call_read[T](self, operation: Operation[T]) -> T: ...
    def _call_in_steps[T](self, operation: Operation[T]) -> T: ...
    def _in_background(self) -> Background: ...


class BlockingQueueBase(Queue):
    """The base class of BlockingQueue. AsyncQueueBase has the same private methods."""

    _opener: Opener
    _is_block = _is_acquired = False

    def __init__(self, client: Client, name: bytes | str, seconds: float | timedelta, failures_max: int) -> None:
        super().__init__(name, seconds, failures_max)
        self._client = client
        self._background: Background | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._call_close()

    def _random_bytes(self) -> bytes:
        return os.urandom(6)

    def _call_change[T](self, operation: Operation[T]) -> T:
        return self._client._call_read(operation)

    def _call_in_steps[T](self, operation: Operation[T]) -> T:
        return self._client._call_in_steps(operation)

    def _call_get(self, txn: Transaction, key: bytes) -> bytes | None:
        return txn.get(key)

    def _call_take(self, count: int, seconds: float | None) -> list[Job]:
        claims, opener = Claims(), Opener()
        background = self._background = self._client._in_background()

        async def take() -> list[Job]:
            if self not in background.users:
                self._opener = opener
                background.add(self)
            return await self._worker_on(background.calls).take(claims, count, seconds)

        async def give_up() -> None:
            await taking.cancel()
            self._worker_on(background.calls).abandon(claims)

        taking = SingleFlight(background.calls.driver, take)
        try:
            return background.run(taking.wait())
        except BaseException:  # After Ctrl-C, the background thread would go on and claim jobs for nobody.
            background.start(give_up())
            raise

    def _call_settle(self, job: Job, how: Settlement) -> bool:
        background = self._client._in_background()

        async def settle() -> bool:
            return await self._worker_on(background.calls).settle(job, how)

        try:
            return background.run_in_time(settle())
        except TimedOut as error:
            if isinstance(error, WriteTimedOut) or is_from_signal_handler(error):
                raise
            raise WriteTimedOut(f"{error}; the client keeps trying in the background") from None

    def _forget(self, job: Job) -> None:
        if self._background is not None and self._worker is not None:
            self._background.soon(partial(self._worker.forget, job))

    def _call_close(self) -> None:
        if self._background is not None and not self._background.is_closed:
            self._background.finish(self._shut_down(), RELEASE_SECONDS_MAX + 1)

    async def _shut_down(self) -> None:
        if self._background is not None and self._worker is not None:
            self._background.users.pop(self, None)
            await self._worker.close()
