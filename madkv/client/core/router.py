"""Decides where a call goes next, and how long it waits before a retry. Pure, with few imports for the line client.

The managers have the partition map, which says which partition owns a key. Each partition is a group of replicas with
one leader, and so are the managers. A call goes to the last known leader. If that replica refuses the call, cannot be
reached, or has been replaced by another node, the call goes at once to the leader that the replica named, or to the
next replica. The call waits only after it has tried all replicas, and longer each time. If the leader is busy, the call
waits at once.

The client asks for the map before its first call, and again if a group refuses a key because of a newer map. While a
call waits for a group, the client also asks from time to time, because the replicas may have new addresses.
"""

from collections.abc import Iterable

from madkv.addresses import Address, parse_address, parse_addresses, show_address
from madkv.errors import (
    Busy,
    InternalError,
    Interrupted,
    InvalidArgument,
    NotLeader,
    OutOfFiles,
    ProtocolError,
    Refused,
    Rejected,
    ScanExpired,
    TooOld,
    UnknownCommand,
    VersionMismatch,
    WrongPartition,
    shown,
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
from madkv.partitions import MANAGERS, PartitionMap
from madkv.wire import codec
from madkv.wire.boxes import Box

STRANGE = Rejected, VersionMismatch
"""Errors about a stranger: a wrong node answers at the address of a replica, or one that speaks another version."""
RETRYABLE = ProtocolError, Refused, Interrupted, InternalError, OutOfFiles, ScanExpired, *STRANGE
"""Errors after which a retry can succeed, in addition to connection errors. A wrong node is one of them, because other
replicas may answer. `Tries.failed` raises the errors that last too long."""
FIRST_EPOCH = 1
"""The epoch of a cluster's first map."""


class Router:
    """The groups of one store, as far as this client knows them.

    A server in memory has no managers. Its map is one partition with one replica, and never changes. The client begins
    with such a map if it has one address. If a node of a cluster answers there, it becomes the first manager to ask.
    """

    def __init__(self, server: str | Address | None, managers: str | Iterable[str | Address] | None) -> None:
        """Take the address of the server or of the managers: a list, or text with commas. Raises InvalidArgument.

        `server` may also be text with several addresses: only a cluster has them.
        """
        if (server is None) == (managers is None):
            raise InvalidArgument("give the client either a server or the managers")
        if isinstance(server, str) and "," in server:
            server, managers = None, server
        self.is_single = managers is None
        self.map: PartitionMap | None = None
        """None until a manager has sent it."""
        self.only: Address | None = None
        """Where this client has found a server that may be the only one."""
        self.pace = 1.0
        """A factor for all waits: see `pace_of`."""
        self.given_up: dict[int, float] = {}
        """By group: when a caller first gave up a call, since the group or a manager has answered."""
        self._epoch_needed = 0
        self._managers: list[Address] = []
        self._next: dict[int, int] = {}  # by group: the replica to which a call goes first
        self._strangers: dict[tuple[int, int], str] = {}  # by group and replica: the last error about a wrong node
        if server is not None:
            self.map = PartitionMap(0, "", [b""], [0], [[parse_address(_text_of(server))]])
        elif managers is not None:
            if not isinstance(managers, str):
                managers = ",".join(map(_text_of, managers))
            self._managers = parse_addresses(managers)

    @property
    def store(self) -> tuple[Address | None, list[Address] | None]:
        """Return the arguments for another Router of this store."""
        return (self.addresses(0)[0], None) if self.is_single else (None, self._managers)

    # --- The map ------------------------------------------------------------------------------------------------------

    def group_of(self, key: bytes) -> int:
        """Return the partition that owns `key`. The map must be known."""
        assert self.map is not None
        return self.map.partition_of(key)

    def pieces(self, start: bytes, before: bytes | None, end: bytes) -> list[tuple[int, bytes, bytes | None]]:
        """Return the pieces of a scan from `start` to `end`, without the keys from `before` on (None: with all keys).

        A piece is the partition, the first key, and the key before which it ends, or None for the end of the scan. See
        PartitionMap.pieces.
        """
        assert self.map is not None
        pieces = self.map.pieces(start, end)
        if before is not None:
            pieces = [piece for piece in pieces if piece[1] < before]
            group, begin, following = pieces[-1]
            pieces[-1] = group, begin, before if following is None or following > before else following
        return pieces

    def misplaced(self, epoch: int) -> bool:
        """Return whether the client needs a newer map, because a group refused a key by the map of this epoch.

        If not, the group has an older map than the client.
        """
        if self.map is None or epoch <= self.map.epoch or self.is_single:
            return False
        self._epoch_needed = max(self._epoch_needed, epoch)
        return True

    def is_look_due(self, group: int, now: float) -> bool:
        """Return whether to ask one manager for the map, because users have given up all calls to a group for a while.

        See `Tries.may_have_moved` for a call that is not given up.
        """
        since = self.given_up.get(group)
        if since is None or now - since < MAP_REFRESH_SECONDS_MIN:
            return False
        del self.given_up[group]
        return True

    def learn(self, answer: Box) -> None:
        """Use the map in a manager's answer from now on.

        Raises ProtocolError if the client needs a newer map, and Rejected if the map is of another cluster than before.
        """
        partitions = PartitionMap.decode(codec.take_answer_blob(answer, b"map"))
        present = self.map
        if present is not None and present.cluster not in ("", partitions.cluster):
            raise Rejected(f"the managers are of cluster {partitions.cluster}, but were of {present.cluster} before")
        if partitions.epoch < self._epoch_needed:
            raise ProtocolError(f"its partition map has epoch {partitions.epoch}, not yet {self._epoch_needed}")
        self._epoch_needed = partitions.epoch
        if self.only is not None and [len(each) for each in partitions.replicas] == [1]:
            partitions.replicas[0][0] = self.only  # in a container, for example, the server may not know this address
        self.map = partitions

    # --- Groups and their replicas ------------------------------------------------------------------------------------

    def addresses(self, group: int) -> list[Address]:
        """Return the addresses of a group's replicas."""
        if group == MANAGERS:
            return self._managers
        assert self.map is not None
        return self.map.replicas[group]

    def first(self, group: int) -> int:
        """Return the replica to which a call to the group goes first."""
        return self._next.get(group, 0)

    def meet(self, box: Box) -> list[Address]:
        """Note the managers that a node names, and return them. Raises ProtocolError."""
        known = codec.take_managers(box)
        self._managers += [address for address in known if address not in self._managers]
        return known

    def turn_from(self, group: int, replica: int, to: int) -> None:
        """Send further calls to replica `to`, because `replica` failed. Change nothing if they go elsewhere already."""
        if self._next.get(group, 0) == replica:
            self._next[group] = to

    def is_new_stranger(self, group: int, replica: int, what: str) -> bool:
        """Return whether this error about a wrong node in place of this replica was not reported yet."""
        is_new = self._strangers.get((group, replica)) != what
        self._strangers[group, replica] = what
        return is_new

    def describe(self, group: int, replica: int) -> str:
        """Return a replica's name and address for messages. For a manager, they name all managers."""
        if group == MANAGERS:
            one = "the manager" if len(self._managers) == 1 else "the managers"
            return f"{one} at {','.join(map(show_address, self._managers))}"
        addresses = self.addresses(group)
        where = show_address(addresses[replica])
        if self.is_single:
            return where
        return f"s{group} at {where}" if len(addresses) == 1 else f"s{group}.{replica} at {where}"

    def check_hello(self, group: int, replica: int, hello: Box) -> bytes:
        """Check a replica's answer to the handshake, and return its boot id.

        Raises Rejected if another node answered, VersionMismatch, and ProtocolError. The last one also means that the
        node does not know its cluster yet.
        """
        boot = codec.take_boot(hello)
        role, node, cluster = (shown(hello.get(name, b"")) for name in (b"role", b"node", b"cluster"))
        at = self.addresses(group)[replica]
        where = show_address(at)
        is_manager = role == "manager"
        if group == MANAGERS:
            if not is_manager and role != "server":
                raise Rejected(f"{where} is a server without managers: give the client its address as --server")
            if not self.meet(hello) and not is_manager:
                raise Rejected(
                    f"{where} is server {node}, not a manager: give the client the managers' addresses (--managers)"
                )
            if not is_manager:
                raise ProtocolError(f"{where} is server {node}, which only knows the managers")
        elif self.is_single:
            if is_manager or role == "server":
                self.is_single, self._managers = False, list(self.addresses(group))
                self.only = None if is_manager else self._managers[0]
                raise WrongPartition(f"{where} is {node} of a cluster, which has a map", FIRST_EPOCH)
        elif role != "server":
            what = f"manager {node}" if is_manager else "a server without managers"
            raise Rejected(f"{where} is {what}, but the managers have it as a server of partition {group}")
        elif not cluster:
            # It could still join another cluster, and then execute calls on this connection that are not for it.
            raise ProtocolError(f"{node} is starting")
        elif node not in (f"s{group}.{replica}", f"s{group}") and self.addresses(group).count(at) > 1:
            raise NotLeader(f"no machine has number {replica} now")  # The map has another replica in its place.
        elif node not in (f"s{group}.{replica}", f"s{group}"):
            raise Rejected(f"{where} is {node}, but the managers have it as s{group}.{replica}: check their --servers")
        if self.map is not None and cluster and self.map.cluster not in ("", cluster):
            raise Rejected(f"{where} is {node} of cluster {cluster}; the managers are of {self.map.cluster}")
        return boot


def _text_of(address: str | Address) -> str:
    """Return an address as text. Raises InvalidArgument if it is neither text nor a pair of a host and a port."""
    if isinstance(address, str):
        return address
    try:
        return show_address(address)
    except (TypeError, ValueError):
        raise InvalidArgument(f"{address!r} is not an address; write HOST:PORT as text") from None


def pace_of(client_id: bytes) -> float:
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


class Tries:
    """The tries of one call at one group: which replica comes next, how long a try may take, and when to wait."""

    __slots__ = (
        *("_backoff", "_busy_answers", "_has_looked", "_is_answered", "_look_after", "_router", "_strangers", "_tried"),
        *("_waited_seconds", "asked", "group", "is_unreached", "try_seconds"),
    )

    def __init__(self, router: Router, group: int, asked: int = 0) -> None:
        """`asked` is the replica of a try that was made already, if `failed` is called next."""
        self._router = router
        self._tried: list[int] = []  # since the last wait
        self._backoff: Backoff | None = None
        self._is_answered = False  # whether a follower has answered since the last wait
        self._busy_answers = 0
        self._waited_seconds = 0.0
        self._look_after = MAP_REFRESH_SECONDS_MIN  # the seconds of waiting after which `may_have_moved` returns True
        self._has_looked = False  # whether the client has asked for new addresses because only wrong nodes answered
        self._strangers: set[int] | None = None  # the replicas in whose place a wrong node gave the last answer
        self.group = group
        self.asked = asked
        """The replica of the last try."""
        self.is_unreached = False
        """Whether no replica has answered since the last wait."""
        self.try_seconds = ATTEMPT_SECONDS_MAX if router.is_single else FIRST_ATTEMPT_SECONDS
        """How long the next try may take without receiving a byte of an answer."""

    def choose(self) -> int:
        """Return the replica for this try: the group's first choice, or the next one that was not tried yet."""
        replica = self._router.first(self.group)
        while replica in self._tried:
            replica = (replica + 1) % len(self._router.addresses(self.group))
        self.asked = replica
        return replica

    def failed(self, why: Exception) -> float:
        """Note that the try at the chosen replica failed. Return how many seconds to wait before the next try.

        This is 0 while there are replicas that were not tried. A wrong node, or one that speaks another version, counts
        as a replica that does not answer. Raises `why` if all nodes of the group are wrong, or if this process has had
        no open files left for a while. Raises Rejected if the server is too old for the call.
        """
        if isinstance(why, UnknownCommand):
            raise Rejected(f"{self.whom()} runs an older version of MadKV without this call: upgrade it")
        if isinstance(why, TooOld) or (isinstance(why, OutOfFiles) and self._waited_seconds >= OUT_OF_FILES_SECONDS):
            raise why
        replica, count = self.asked, len(self._router.addresses(self.group))
        if isinstance(why, STRANGE):
            self._strangers = self._strangers or set()
            self._strangers.add(replica)
            if len(self._strangers) == count:
                if self._router.is_single or self.group == MANAGERS or self._has_looked:
                    raise why
                # Other nodes have all these addresses. Ask the managers for new ones before giving up.
                self._has_looked, self._strangers, self._look_after = True, None, 0.0
                return self.wait_seconds()
        elif self._strangers:
            self._strangers.discard(replica)
        if isinstance(why, Busy) and self.group != MANAGERS:  # each manager may have the map, so try the next one
            # A follower answers NotLeader, so this replica is the leader: the others could only name it, and more calls
            # would add to its load. But a replica can also be too busy to check whether it leads. So after some of
            # these answers, the next try begins with another replica, which names the leader.
            self._busy_answers += 1
            if self._busy_answers % BUSY_ATTEMPTS_MAX == 0:
                self._router.turn_from(self.group, replica, (replica + 1) % count)
            self._is_answered = self.is_unreached = False
            return self.wait_seconds()
        self._tried.append(replica)
        all_tried = len(self._tried) >= count
        if isinstance(why, TimeoutError):
            self.try_seconds = min(2 * self.try_seconds, ATTEMPT_SECONDS_MAX)
        following = (replica + 1) % count
        self.is_unreached = not self._is_answered and not isinstance(why, (Refused, Interrupted))
        if isinstance(why, NotLeader):
            self._is_answered = True
            leader = why.leader
            if leader is not None and leader < count and leader not in self._tried:
                following = leader
            elif all_tried:
                following = replica  # it answers, so it will know the next leader; the others may not answer at all
        self._router.turn_from(self.group, replica, following)
        return self.wait_seconds() if all_tried else 0.0

    def gave_up(self, now: float) -> None:
        """Begin the next call at another replica, because the chosen one did not answer in the caller's time."""
        router = self._router
        router.turn_from(self.group, self.asked, (self.asked + 1) % len(router.addresses(self.group)))
        if self.group != MANAGERS and not router.is_single:
            router.given_up.setdefault(self.group, now)

    def wait_seconds(self) -> float:
        """Return how many seconds to wait before the call may try all replicas again."""
        self._tried.clear()
        if self._backoff is None:
            self._backoff = Backoff()
        is_answered, self._is_answered = self._is_answered, False
        seconds = self._backoff.next_seconds(ELECTION_RETRY_SECONDS_MAX if is_answered else RETRY_SECONDS_MAX)
        self._waited_seconds += seconds
        return seconds * self._router.pace

    def may_have_moved(self) -> bool:
        """Return whether to ask one manager for the map before the next try, because the replicas may have moved.

        This is True after some seconds of waiting, and then less and less often, because a group may be down for long.
        """
        waited = self._waited_seconds
        if waited < self._look_after or self.group == MANAGERS or self._router.is_single:
            return False
        self._look_after = waited + min(max(waited, MAP_REFRESH_SECONDS_MIN), MAP_REFRESH_SECONDS_MAX)
        return True

    def news(self, why: Exception) -> str | None:
        """Return a line for the user about a failed try that is followed by others; None if there is nothing new."""
        if isinstance(why, STRANGE) and self._router.is_new_stranger(self.group, self.asked, str(why)):
            return f"trying other nodes: {why}"
        return None

    def notice(self, why: Exception) -> str:
        """Return the line for the user when the call begins to wait after this error."""
        if isinstance(why, NotLeader) and self.group != MANAGERS and not self._router.is_single:
            return f"waiting: partition {self.group} is electing a leader"  # the one that is named has just failed
        return f"waiting for {self.whom()}: {why}"

    def whom(self) -> str:
        """Return the name and address of the node that the call waits for."""
        return self._router.describe(self.group, self.asked)
