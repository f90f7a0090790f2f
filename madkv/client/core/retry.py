"""The retry policy."""

from madkv.client.core.router import Router
from madkv.errors import (
    Busy,
    InternalError,
    Interrupted,
    NotLeader,
    OutOfFiles,
    ProtocolError,
    Refused,
    Rejected,
    ScanExpired,
    TooOld,
    UnknownCommand,
    VersionMismatch,
)
from madkv.limits import (
    ATTEMPT_SECONDS_MAX,
    BUSY_ATTEMPTS_MAX,
    ELECTION_RETRY_SECONDS_MAX,
    FIRST_ATTEMPT_SECONDS,
    MAP_REFRESH_SECONDS_MAX,
    MAP_REFRESH_SECONDS_MIN,
    OUT_OF_FILES_SECONDS,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
)
from madkv.partitions import MANAGERS

WRONG_NODE_ERRORS = Rejected, VersionMismatch
"""Errors about a stranger: a wrong node answers at the address of a replica, or one that speaks another version."""
RETRYABLE = ProtocolError, Refused, Interrupted, InternalError, OutOfFiles, ScanExpired, *WRONG_NODE_ERRORS
"""Errors after which a retry can succeed, in addition to connection errors. A wrong node is one of them, because other
replicas may answer. `RetryState.failed` raises the errors that last too long."""


def jitter_of(client_id: bytes) -> float:
    """Return a factor from 0.5 to 1 for a client's waits.

    Without it, all clients that lost the same servers at the same moment would retry at the same moments, and up to a
    second late.
    """
    return 0.5 + client_id[0] / 510


class Backoff:
    """The waits between one call's retries, which double from RETRY_SECONDS_MIN to RETRY_SECONDS_MAX."""

    def __init__(self) -> None:
        self._next_seconds = RETRY_SECONDS_MIN

    def next_seconds(self, most: float = RETRY_SECONDS_MAX) -> float:
        """Return how long to wait now. `most` limits this wait, and later ones double from the result."""
        seconds = min(self._next_seconds, most)
        self._next_seconds = min(2 * seconds, RETRY_SECONDS_MAX)
        return seconds


class RetryState:
    """The tries of one call at one group: which replica comes next, how long a try may take, and when to wait."""

    __slots__ = (
        *("_backoff", "_busy_answers", "_has_looked", "_is_answered", "_look_after", "_router"),
        *("_tried", "_waited_seconds", "_wrong_nodes", "group", "is_unreachable", "replica", "try_seconds"),
    )

    def __init__(self, router: Router, group: int, replica: int = 0) -> None:
        """`replica` is the replica of a try that was made already, if `failed` is called next."""
        self._router = router
        self._tried: list[int] = []  # since the last wait
        self._backoff: Backoff | None = None
        self._is_answered = False  # whether a follower has answered since the last wait
        self._busy_answers = 0
        self._waited_seconds = 0.0
        self._look_after = (
            MAP_REFRESH_SECONDS_MIN  # the seconds of waiting after which `should_refresh_map` returns True
        )
        self._has_looked = False  # whether the client has asked for new addresses because only wrong nodes answered
        self._wrong_nodes: set[int] | None = None  # the replicas in whose place a wrong node gave the last answer
        self.group = group
        self.replica = replica
        """The replica of the last try."""
        self.is_unreachable = False
        """Whether no replica has answered since the last wait."""
        self.try_seconds = ATTEMPT_SECONDS_MAX if router.is_single else FIRST_ATTEMPT_SECONDS
        """How long the next try may take without receiving a byte of an answer."""

    def choose(self) -> int:
        """Return the replica for this try: the group's first choice, or the next one that was not tried yet."""
        replica = self._router.preferred(self.group)
        while replica in self._tried:
            replica = (replica + 1) % len(self._router.addresses(self.group))
        self.replica = replica
        return replica

    def failed(self, why: Exception) -> float:
        """Note that the try at the chosen replica failed. Return how many seconds to wait before the next try.

        This is 0 while there are replicas that were not tried. A wrong node, or one that speaks another version, counts
        as a replica that does not answer. Raises `why` if all nodes of the group are wrong, or if this process has had
        no open files left for a while. Raises Rejected if the server is too old for the call.
        """
        if isinstance(why, UnknownCommand):
            raise Rejected(f"{self.target()} runs an older version of MadKV without this call: upgrade it")
        if isinstance(why, TooOld) or (isinstance(why, OutOfFiles) and self._waited_seconds >= OUT_OF_FILES_SECONDS):
            raise why
        replica, count = self.replica, len(self._router.addresses(self.group))
        if isinstance(why, WRONG_NODE_ERRORS):
            self._wrong_nodes = self._wrong_nodes or set()
            self._wrong_nodes.add(replica)
            if len(self._wrong_nodes) == count:
                if self._router.is_single or self.group == MANAGERS or self._has_looked:
                    raise why
                # Other nodes have all these addresses. Ask the managers for new ones before giving up.
                self._has_looked, self._wrong_nodes, self._look_after = True, None, 0.0
                return self.wait_seconds()
        elif self._wrong_nodes:
            self._wrong_nodes.discard(replica)
        if isinstance(why, Busy) and self.group != MANAGERS:  # each manager may have the map, so try the next one
            # A follower answers NotLeader, so this replica is the leader: the others could only name it, and more calls
            # would add to its load. But a replica can also be too busy to check whether it leads. So after some of
            # these answers, the next try begins with another replica, which names the leader.
            self._busy_answers += 1
            if self._busy_answers % BUSY_ATTEMPTS_MAX == 0:
                self._router.fail_over(self.group, replica, (replica + 1) % count)
            self._is_answered = self.is_unreachable = False
            return self.wait_seconds()
        self._tried.append(replica)
        all_tried = len(self._tried) >= count
        if isinstance(why, TimeoutError):
            self.try_seconds = min(2 * self.try_seconds, ATTEMPT_SECONDS_MAX)
        following = (replica + 1) % count
        self.is_unreachable = not self._is_answered and not isinstance(why, (Refused, Interrupted))
        if isinstance(why, NotLeader):
            self._is_answered = True
            leader = why.leader
            if leader is not None and leader < count and leader not in self._tried:
                following = leader
            elif all_tried:
                following = replica  # it answers, so it will know the next leader; the others may not answer at all
        self._router.fail_over(self.group, replica, following)
        return self.wait_seconds() if all_tried else 0.0

    def note_abandoned(self, now: float) -> None:
        """Begin the next call at another replica, because the chosen one did not answer in the caller's time."""
        router = self._router
        router.fail_over(self.group, self.replica, (self.replica + 1) % len(router.addresses(self.group)))
        if self.group != MANAGERS and not router.is_single:
            router.abandoned_since.setdefault(self.group, now)

    def wait_seconds(self) -> float:
        """Return how many seconds to wait before the call may try all replicas again."""
        self._tried.clear()
        if self._backoff is None:
            self._backoff = Backoff()
        is_answered, self._is_answered = self._is_answered, False
        seconds = self._backoff.next_seconds(ELECTION_RETRY_SECONDS_MAX if is_answered else RETRY_SECONDS_MAX)
        self._waited_seconds += seconds
        return seconds * self._router.jitter

    def should_refresh_map(self) -> bool:
        """Return whether to ask one manager for the map before the next try, because the replicas may have moved.

        This is True after some seconds of waiting, and then less and less often, because a group may be down for long.
        """
        waited = self._waited_seconds
        if waited < self._look_after or self.group == MANAGERS or self._router.is_single:
            return False
        self._look_after = waited + min(max(waited, MAP_REFRESH_SECONDS_MIN), MAP_REFRESH_SECONDS_MAX)
        return True

    def warning(self, why: Exception) -> str | None:
        """Return a line for the user about a failed try that is followed by others; None if there is nothing new."""
        if isinstance(why, WRONG_NODE_ERRORS) and self._router.is_new_wrong_node(self.group, self.replica, str(why)):
            return f"trying other nodes: {why}"
        return None

    def notice(self, why: Exception) -> str:
        """Return the line for the user when the call begins to wait after this error."""
        if isinstance(why, NotLeader) and self.group != MANAGERS and not self._router.is_single:
            return f"waiting: partition {self.group} is electing a leader"  # the one that is named has just failed
        return f"waiting for {self.target()}: {why}"

    def target(self) -> str:
        """Return the name and address of the node that the call waits for."""
        return self._router.describe(self.group, self.replica)
