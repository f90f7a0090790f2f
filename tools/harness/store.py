"""What tools need of a temporary MadKV store, whether it consists of machines or of separate nodes."""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from madkv.model.node_id import NodeId
from madkv.model.partitions import PartitionMap
from madkv.model.roles import OPERATOR
from madkv.pki import authority
from madkv.status.query import ask_map
from madkv.status.survey import ClusterStatus, ManagersLate, survey_cluster
from madkv.tls import TLSFiles
from tools.harness.launcher import Launcher


class Store(Launcher[NodeId]):
    """A store that is serving on entry to a `with` block, and is stopped on exit.

    Its *members* are what starts and fails as a unit: machines, or separate nodes.

    From the first member's start until the block exits, this process's environment points to the store's certificates
    (or to none, without TLS), so that clients here and in child processes find them.
    """

    client_certificate = OPERATOR
    """The certificate that the environment points to. A program's works only once it has been given rights."""
    _environment: dict[str, str] | None = None

    def __init__(self, root: Path, tls: bool = False) -> None:
        super().__init__(root)
        self.tls = tls
        self.prefixes: dict[NodeId, Sequence[str]] = {}
        """The words before a member's command, such as those that enter a namespace."""

    def __enter__(self) -> Self:
        try:
            self.start_all()
            self.wait_until_serving()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        if self._environment is not None:
            os.environ.clear()
            os.environ.update(self._environment)

    @property
    def address(self) -> str:
        """The addresses for clients."""
        raise NotImplementedError

    @property
    def groups(self) -> list[str]:
        """The names of the Raft groups that the store starts with, managers first."""
        raise NotImplementedError

    def members_of(self, group: str) -> list[NodeId]:
        """Return the members that hold the replicas of a group."""
        raise NotImplementedError

    def address_of(self, member: NodeId, partition: int | None = None) -> str:
        """Return a member's address, or that of its server for a partition."""
        raise NotImplementedError

    def leader(self, group: str) -> NodeId | None:
        """Return the member that leads a group; None if no replica claims leadership."""
        raise NotImplementedError

    def catching_up(self, nodes: Iterable[NodeId]) -> Callable[[], bool]:
        """Return a predicate that reports whether these members vote, and have applied what is committed by now."""
        raise NotImplementedError

    def wait_until_serving(self) -> None:
        """Wait until clients can use the store."""
        raise NotImplementedError

    @property
    def certificates(self) -> Path:
        """The directory with the certificates of the members, a client and an operator."""
        return (self.root / authority.DIRECTORY).absolute()

    @property
    def operator(self) -> TLSFiles | None:
        """The operator's TLS files; None without TLS."""
        return authority.files(self.certificates, OPERATOR) if self.tls else None

    def prepare(self) -> None:
        """Point the environment at the store's certificates."""
        super().prepare()
        self._environment = dict(os.environ)
        names = authority.environment(self.certificates, self.client_certificate)
        for name in names:
            os.environ.pop(name, None)
        if self.tls:
            os.environ.update(names)

    def start_all(self) -> None:
        """Start all members that are not running."""
        for node in self.members:
            if not self.is_running(node):
                self.start(node)

    def wait_for[T](self, query: Callable[[], T | None], what: str) -> T:
        """Repeat a query while it times out or returns None, and return its result. Other errors end the wait.

        A query gives up after a few seconds, and on a busy host a healthy node can take longer.
        """
        results: list[T] = []

        def has_result() -> bool:
            with suppress(TimeoutError, ManagersLate):
                if (result := query()) is not None:
                    results.append(result)
            return bool(results)

        self.wait_until(has_result, what)
        return results[0]

    def survey(self) -> ClusterStatus:
        """Poll all nodes, waiting for a manager that is slow. Raises ClusterUnreachable if none is running."""
        return self.wait_for(lambda: survey_cluster(self.address, self.operator, require_all=False), "a manager")

    def partition_map(self) -> PartitionMap:
        """Return the partition map. The cluster must be serving."""
        return self.wait_for(lambda: ask_map(self.address), "the partition map")
