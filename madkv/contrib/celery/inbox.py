"""Hands a channel's messages to its consumers, in the thread that drains the connection.

Celery cannot be told to drop a task that it has received. So prefetched jobs stay in their feeds, and one is handed on
only when it can start at once, and its lease is certainly held.
"""

import logging
import select
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from madkv.client.blocking.green import socket_class
from madkv.client.queues.stored import Job
from madkv.contrib.celery.broadcasts import Subscription
from madkv.contrib.celery.feed import Feed
from madkv.contrib.celery.messages import REVOKED, Envelope, TaskSetAside, decode
from madkv.contrib.celery.pool import Pool
from madkv.limits import JOBS_TAKEN_MAX

log = logging.getLogger("madkv")


class Bell:
    """A file that any thread can make readable, to wake the one that drains a connection."""

    def __init__(self) -> None:
        self._reader, self._writer = (socket_class()(fileno=each.detach()) for each in socket.socketpair())
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def fileno(self) -> int:
        """Return the file descriptor to poll."""
        return self._reader.fileno()

    def ring(self) -> None:
        """Make the file readable."""
        with suppress(OSError):  # It is readable already, or closed.
            self._writer.send(b"\0")

    def clear(self) -> None:
        """Forget the rings so far."""
        with suppress(BlockingIOError):
            self._reader.recv(4096)

    def wait(self, seconds: float | None) -> None:
        """Wait for a ring, and clear it."""
        if sys.platform != "win32" and hasattr(select, "poll"):  # `select` fails for high file descriptors.
            poll = select.poll()
            poll.register(self.fileno(), select.POLLIN)
            poll.poll(None if seconds is None else seconds * 1000)
        else:
            select.select([self], [], [], seconds)
        self.clear()

    def close(self) -> None:
        """Close the file."""
        self._reader.close()
        self._writer.close()


class Consumer(NamedTuple):
    """The arguments of one `basic_consume`, and where its messages come from."""

    queue: str
    source: Feed | Subscription
    callback: Callable[[Any], object]
    no_ack: bool


class Inbox:
    """The consumers of one channel, and the jobs that they have not acknowledged."""

    def __init__(self, channel: Any, ring: Callable[[], None]) -> None:
        self._channel, self.ring = channel, ring
        self.consumers: dict[str, Consumer] = {}
        """By their tags. The one that was served last is at the end."""
        self.pool: Pool | None = None
        self.prefetch_count = 0
        self._unacknowledged: dict[str, tuple[Feed, Job]] = {}
        self._suspect: str | None = None  # the tag of the last suspect; nothing starts while it runs
        self._free_slots = 0  # as of the last `poll`, for the background thread

    def room(self, prefetched: int) -> int:
        """Return how many jobs a feed should take if it has this many. The background thread calls this too."""
        if self.pool is not None and not self.pool.may_prefetch:
            return self._free_slots - prefetched
        limit = self.prefetch_count - len(self._unacknowledged) if self.prefetch_count else JOBS_TAKEN_MAX
        return limit - prefetched if prefetched <= limit // 2 else 0  # Batches save reads of the queue.

    def _has_slot(self) -> bool:
        if self._suspect in self._unacknowledged or 0 < self.prefetch_count <= len(self._unacknowledged):
            return False
        return self.pool is None or self.pool.free_slots() > 0

    def poll(self) -> bool:
        """Let the feeds use any new room, and return whether a message can be delivered."""
        if self.pool is not None:
            self._free_slots = self.pool.free_slots()
        has_job = has_broadcast = False
        for _, source, _, _ in self.consumers.values():
            if isinstance(source, Feed):
                source.refill()
                has_job |= source.has_job
            else:
                has_broadcast |= bool(source.unread)
        return has_broadcast or (has_job and self._has_slot())

    def deliver(self) -> bool:
        """Pass one message to its consumer, taking them round-robin. Return False if there is none."""
        has_slot = self._has_slot()
        for tag, consumer in list(self.consumers.items()):
            source = consumer.source
            if isinstance(source, Feed):
                free_slots, self._free_slots = self._free_slots, 0  # The job is neither prefetched nor reserved now.
                if (job := source.next_job(has_slot)) is None:
                    self._free_slots = free_slots
                    continue
                self.consumers[tag] = self.consumers.pop(tag)
                self._deliver_job(consumer, source, job)
                return True
            if source.unread:
                self.consumers[tag] = self.consumers.pop(tag)
                if (envelope := decode(source.unread.popleft())) is not None:
                    consumer.callback(self._message(envelope))
                return True
        return False

    def _deliver_job(self, consumer: Consumer, feed: Feed, job: Job) -> None:
        if (envelope := decode(job.value)) is None:
            log.error("the job %s of the queue %s is not a message that this version knows", job.id, consumer.queue)
            feed.set_aside(job)
            return
        envelope["properties"]["delivery_tag"] = tag = f"{job.id}.{job.deliveries}"
        envelope["properties"]["delivery_info"]["redelivered"] = job.deliveries > 1
        message = self._message(envelope)
        if feed.is_hopeless(job):
            if self.pool is not None:
                others = f"{job.failures - job.crashes} rejections or deaths of its pool's process"
                why = f"{job.failures} failures: {job.crashes} deaths of its whole worker, and {others}"
                self.pool.fail(message, TaskSetAside(f"the task was set aside as the job {job.id} after {why}"))
            feed.set_aside(job)
            return
        if envelope.get(REVOKED) and self.pool is not None:
            self.pool.revoke(message)
        if consumer.no_ack:
            feed.acknowledge(job)
        else:
            self._unacknowledged[tag] = feed, job
        feed.refill()  # now, because the solo pool runs the task inside the callback
        consumer.callback(message)
        if feed.is_suspect(job) and tag in self._unacknowledged:
            if self.pool is None or self.pool.has_started(message):
                log.warning("the job %s runs alone, because %d of its workers have died", job.id, job.crashes)
                self._suspect = tag
            else:
                feed.stop_isolating(job)

    def _message(self, envelope: Envelope) -> Any:
        return self._channel.Message(envelope, channel=self._channel)

    def settle(self, tag: str, requeue: bool) -> None:
        """Delete the job of a delivered message, or return it to its queue. A broadcast needs neither."""
        if (held := self._unacknowledged.pop(tag, None)) is not None:
            feed, job = held
            (feed.requeue if requeue else feed.acknowledge)(job)
            self.ring()
