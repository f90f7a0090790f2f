"""What a node needs of the process that runs it. The real process and the simulated ones extend this class."""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.threads import deferToThread

from madkv.limits import CONNECTIONS_MAX
from madkv.model.partitions import MANAGERS
from madkv.node.dependencies import Dependencies
from madkv.node.snapshot_queue import SnapshotQueue
from madkv.raft.configuration import Configuration
from madkv.replica.disk import DiskThread
from madkv.replica.interfaces import Tuning
from madkv.replica.readers import ReaderThreads
from madkv.rpc.admission import Admission
from madkv.storage.data_file import RANDOM_ACCESS_BYTES
from madkv.storage.durable import DurableStorage
from madkv.storage.overlay import OverlaidPairs
from madkv.tls import TLSFiles

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

STOP_SECONDS_MAX = 4.0
"""The shutdown timeout. The process then exits regardless, which is safe: every acknowledged write is durable."""


class Environment(ABC):
    """The reactor, the credentials and the limits that the nodes of one process share."""

    nodes: list[Any]
    """The nodes that run here."""

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self.tls_files: TLSFiles | None = None
        self.tls: Credentials | None = None
        """The credentials for all connections, set before the nodes start; None without TLS."""
        self.admission = Admission(reactor, CONNECTIONS_MAX)
        """The limits on the client connections of all nodes."""
        self.snapshots = SnapshotQueue(reactor)

    @abstractmethod
    def fail(self, error: Exception) -> None:
        """Exit at once, and send nothing more to clients or peers."""

    @abstractmethod
    def leave(self, why: str) -> None:
        """Shut down, because this machine no longer belongs to the cluster."""

    def open_store(self, directory: Any, first: Configuration) -> Dependencies:
        """Open a directory's store, or create it with the group's `first` configuration. Raises MadKVError."""
        draw = random.SystemRandom().randrange
        unopened = [node for node in self.nodes if node.setup.partition != MANAGERS and not node.has_store]
        shares = max(1, len(unopened))
        storage = DurableStorage(directory, first, shares=shares, random_from_bytes=RANDOM_ACCESS_BYTES)
        disk, readers = DiskThread(self.reactor.callFromThread), ReaderThreads(self.reactor.callFromThread)

        def close_threads() -> None:
            readers.close()
            disk.close()

        close_disk, pairs = partial(deferToThread, close_threads), OverlaidPairs(storage)
        tuning = _jittered_tuning(draw)
        return Dependencies(
            storage, pairs, disk, draw, tuning, close_disk=close_disk, readers=readers, is_scrubbed=True
        )


def _jittered_tuning(draw: Callable[[int], int]) -> Tuning:
    """Return the default tuning with per-replica jitter on the flush thresholds.

    Flushing applied writes to the tables takes 100 ms or more and blocks the log. If all replicas flushed at the same
    index, the whole group would stall.
    """
    percent = 75 + draw(51)
    default = Tuning()
    return attrs.evolve(
        default,
        flush_writes=default.flush_writes * percent // 100,
        flush_bytes=default.flush_bytes * percent // 100,
        flush_rows=default.flush_rows * percent // 100,
        replay_bytes=default.replay_bytes * percent // 100,
    )
