"""The public AMP commands. To call a server, a script needs only these and `twisted.protocols.amp`.

A write may have the arguments `session`, `sequence` and `floor`, as those of MadKV's own clients do. Then it takes
effect exactly once, even if the client retries it. Without them, a write is executed each time it arrives. If the
connection breaks before the answer, the caller cannot know whether the write took effect, and a retry may take effect
twice.

With TLS, only an operator's certificate may call ReplaceDisk, Move, Join, Remove, Backup, TransferLeader and
RaiseLevel. Others get Rejected.

Each command declares its arguments and, after an arrow, the fields of its answer. A field without a type is a String.
One that ends with `?` may be absent, and is None then.
"""

from typing import Any

from twisted.protocols import amp

from madkv import errors
from madkv.wire.boxes import join_blob, split_blob
from madkv.wire.changes import decode_changes, encode_changes
from madkv.wire.codec import decode_pairs, encode_pairs


def _bytes(value: bytes) -> bytes:
    assert isinstance(value, bytes)
    return value


class Blob(amp.Argument):
    """Bytes of any length. If they exceed AMP's limit of 65,535 bytes, they are split over several fields."""

    def fromBox(self, name: bytes, strings: dict[bytes, bytes], objects: dict[str, Any], proto: Any) -> None:
        """Join the fields, and set the argument to the decoded value."""
        value = join_blob(strings, name)
        if value is None and not self.optional:
            raise KeyError(name)
        objects[name.decode()] = None if value is None else self.fromBytes(value)

    def toBox(self, name: bytes, strings: dict[bytes, bytes], objects: dict[str, Any], proto: Any) -> None:
        """Encode the value, and split it over several fields if necessary."""
        value = objects.get(name.decode())
        if value is None and not self.optional:
            raise KeyError(name)
        if value is not None:
            strings.update(split_blob(name, self.toBytes(value)))

    fromBytes: Any = staticmethod(_bytes)
    toBytes: Any = staticmethod(_bytes)
    """Decode and encode the value."""


class Pairs(Blob):
    """A list of (key, value) in key order."""

    fromBytes = staticmethod(decode_pairs)
    toBytes = staticmethod(encode_pairs)


class Changes(Blob):
    """A list of (index of a log entry, [(key, new value or None if it was deleted), ...])."""

    fromBytes = staticmethod(decode_changes)
    toBytes = staticmethod(encode_changes)


_Arguments = list[tuple[bytes, amp.Argument]]
_Errors = dict[type[Exception], bytes]

_TYPES = {kind.__name__: kind for kind in (amp.String, amp.Integer, amp.Boolean, Blob, Pairs, Changes)}
_REFUSALS: tuple[type[errors.MadKVError], ...] = (
    errors.InvalidArgument,
    errors.Busy,
    errors.NotLeader,
    errors.WrongPartition,
    errors.Interrupted,
    errors.InternalError,
)
_SESSION = "session: Integer?, sequence: Integer?, floor: Integer?"
_WRITE_REFUSALS = errors.UnknownSession, errors.StaleCall


def _call(declared: str, *refusals: type[errors.MadKVError]) -> tuple[_Arguments, _Arguments, _Errors]:
    """Return the arguments, the response and the errors of a command: `refusals`, and those that all commands have."""
    arguments, response = map(_fields, declared.split("->"))
    return arguments, response, {error: error.code for error in (*_REFUSALS, *refusals)}


def _fields(declared: str) -> _Arguments:
    """Return fields of which each is declared as `name: Type`, or `name` for a String. A `?` marks optional ones."""
    found: _Arguments = []
    for each in filter(None, map(str.strip, declared.split(","))):
        name, _, kind = each.removesuffix("?").partition(": ")
        found.append((name.encode(), _TYPES[kind or "String"](optional=each.endswith("?"))))
    return found


class Hello(amp.Command):
    """Agree on the protocol version. MadKV's clients call this first. A script can omit it.

    `boot` is a new id at each start of a server that keeps its pairs in memory: if it changes, the pairs are lost. For
    nodes with a disk it is empty. `role` is `solo` (a server without managers), `server` or `manager`. `cluster` is the
    cluster's id, or empty if there is none or it is not known yet.

    `writes` is absent if the server does not support Write and Read. It is at least 4 if the server also supports Turn.
    `managers` has the new addresses of managers that have moved, separated by commas. With `news`, the server may send
    the command News later.
    """

    arguments, response, errors = _call(
        "version: Integer, news: Integer? -> "
        "version: Integer, node, boot, role?, cluster?, writes: Integer?, managers?",
        errors.VersionMismatch,
    )


class OpenSession(amp.Command):
    """Open a session for a client, whose id is 16 random bytes. The same id gets the same session again."""

    arguments, response, errors = _call("client_id -> session: Integer")


class CloseSession(amp.Command):
    """Close a session and delete its recorded answers. Later calls in it are refused."""

    arguments, response, errors = _call("session: Integer ->")


class Put(amp.Command):
    """Set the value of a key. `found` says whether the key existed."""

    arguments, response, errors = _call(f"key, value: Blob, {_SESSION} -> found: Boolean", *_WRITE_REFUSALS)


class Swap(amp.Command):
    """Set the value of a key. Return its old value; None if it did not exist."""

    arguments, response, errors = _call(f"key, value: Blob, {_SESSION} -> value: Blob?", *_WRITE_REFUSALS)


class Delete(amp.Command):
    """Delete a key. `found` says whether it existed."""

    arguments, response, errors = _call(f"key, {_SESSION} -> found: Boolean", *_WRITE_REFUSALS)


class Add(amp.Command):
    """Add an integer to that in a key, and return the new one. An absent key counts as 0.

    The value is text, such as `-5`, so that Get and Put work with it. If the old value is something else, or the new
    one does not fit into 64 bits, the answer is InvalidArgument, and nothing changes. If this call creates the key, the
    key expires after `seconds`; without that, it never does.
    """

    arguments, response, errors = _call(
        f"key, number: Integer, seconds: Integer?, {_SESSION} -> value: Integer", errors.Rejected, *_WRITE_REFUSALS
    )


class PutFor(amp.Command):
    """Set the value of a key that expires after `seconds`. `found` says whether the key existed.

    Each further write to the key except Add takes the new value for good, or starts a new time.
    """

    arguments, response, errors = _call(
        f"key, value: Blob, seconds: Integer, {_SESSION} -> found: Boolean", errors.Rejected, *_WRITE_REFUSALS
    )


class Write(amp.Command):
    """Make several writes of one session. They take effect in their order, each exactly once.

    `madkv.wire.writes` describes the encoding of `writes`, and `madkv.wire.outcomes` that of `outcomes`, which has one
    outcome for each write. If the whole call is answered with an error, this applies to all writes. The field `writes`
    in the answer to Hello says whether a server supports this command, and also transactions, leases and range deletes
    (`madkv.wire.transactions`). It is at least 5 if the server also supports counters
    and keys that expire.

    If an outcome is ASK_AGAIN, send this write again at once to get its outcome. With `unexecuted`, this call has
    executed none of these writes. `turns` names the turns (see Turn) in which transactions are made, as SEQUENCE:TURN,
    separated by commas.
    """

    arguments, response, errors = _call("writes: Blob, turns? -> outcomes: Blob, unexecuted: Boolean?")


class Settle(amp.Command):
    """Make up to 1,000 steps that end transactions across partitions.

    `madkv.wire.two_phase` describes the encoding of `steps`. `answers` has a byte for each: for ASK, 1 if the
    transaction has committed. All others are 0. Repeating a step does nothing. Without any steps, the answer says that
    the group can take part in such transactions.
    """

    arguments, response, errors = _call("steps: Blob -> answers", errors.Rejected)


class Get(amp.Command):
    """Return the value of a key; None if it does not exist.

    With `unchecked`, the server does not ask its group whether it still leads. Then the value may be old.
    """

    arguments, response, errors = _call("key, unchecked: Boolean? -> value: Blob?")


class Read(amp.Command):
    """Return the values of up to 64 keys of one partition, as of one point in time.

    `madkv.wire.keys` describes the encoding of `keys`, and `madkv.wire.outcomes` that of `outcomes`: for each key, its
    value, None or an error. After 1 MiB of values or 5 ms, the other outcomes are ASK_AGAIN.

    With `positioned`, the answer has the `position` of this point in time, for Watch.
    """

    arguments, response, errors = _call("keys: Blob, positioned: Boolean? -> outcomes: Blob, position?")


class Turn(amp.Command):
    """Return the values of keys as Read does, at a moment when the server keeps other writes to `ranges` waiting.

    A client makes this call after a transaction had a conflict, and then tries again. `ranges` has 1 to 16 pairs
    (start, before), which stand for all keys with start <= key < before. `turn` is a number that the client chooses,
    new for each transaction on this connection. The turn ends when the transaction arrives whose Write names it in
    `turns`, or after 0.25 s. To end it earlier, make this call with `turn` alone. Parts of a transaction across
    partitions do not end the turn.

    If the answer has no `outcomes`, the turn has not begun after a second: make the same call again. The values may be
    old, or belong to writes that fail later, so let the transaction check them. A server supports this command if
    `writes` in its answer to Hello is at least 4.
    """

    arguments, response, errors = _call("turn: Integer, keys: Blob?, ranges: Pairs? -> outcomes: Blob?")


class Scan(amp.Command):
    """Return the pairs with start <= key <= end in key order, a page at a time.

    Make the first call without `cursor`. If the answer has a cursor, there are more pages: make the same call with this
    cursor, on the same connection.

    All pages of a server without managers show one point in time. If the server no longer keeps this state, the answer
    is ScanExpired: start again without a cursor.

    In a cluster, each page shows its own point in time. Watch returns what was changed after its `position`. A server
    returns pairs only up to the end of its group's range. If that is before `end`, the last page has this key as
    `until`: ask the group that owns it for the rest.
    """

    arguments, response, errors = _call(
        "start, end, cursor? -> pairs: Pairs, cursor?, until?, position?", errors.ScanExpired
    )


class Page(amp.Command):
    """Return at most `limit` pairs with start <= key < before, in key order, or with `reverse` from the last one back.

    Without `before`, the range has no end. If the answer has `rest`, there may be more pairs: make the same call with
    `rest` as `start`, or with `reverse`, as `before`. In a cluster, ask the group that owns the keys there. Each page
    is a linearizable read of its own. It shows the state of its group after the log entry `index`.
    """

    arguments, response, errors = _call(
        "start, before?, reverse: Boolean?, limit: Integer? -> pairs: Pairs, rest?, index: Integer"
    )


class Watch(amp.Command):
    """Return the changes of keys with start <= key < before, in the order in which they took effect.

    Without `before`, the range has no end. Make the first call without `after`. Each answer has a `position`: pass it
    as `after` in the next call, to the same server or another one of its group. So no change is missed. The server
    waits up to `seconds` (0 to 10) for a change.

    If an answer is `fresh`, it has no changes: it is the first one, or the server no longer keeps all changes since
    `after`. Read the current pairs with Page, and continue from `position`. Skip the changes that a page has already
    shown: those of entries up to its `index`.

    If the answer has `more`, the server has not looked at all changes yet: make the next call at once. Otherwise, the
    answer has all changes that took effect before the call.

    With `after` and without `seconds`, the server does not wait for a change. But if a transaction across partitions is
    about to change the range, the server waits for its end, or answers Busy after a second.

    In a cluster, a server returns only changes of its own group. Ask each group that owns keys of the range.
    """

    arguments, response, errors = _call(
        "start, before?, after?, seconds: Integer? -> changes: Changes, position, fresh: Boolean?, more: Boolean?"
    )


class Status(amp.Command):
    """Return the state of a server or manager as JSON, for people and tools."""

    arguments, response, errors = _call("-> status: Blob")


class GetMap(amp.Command):
    """For managers: return the partition map (`madkv.partitions`). Busy until all servers have registered once."""

    arguments, response, errors = _call("-> map: Blob")


class Register(amp.Command):
    """For managers: register a server, and return which keys it owns. Servers repeat this call regularly.

    `cluster` is empty if the server's disk is. `has_vote` says whether the server has a vote in its group, as far as it
    knows. `first` is the group's first configuration; it is absent until all replicas have registered. The voters of
    `wanted` are those that the group should have now, and `left` has the numbers of those that must not be members any
    more. `addresses` has NODE=HOST:PORT, separated by commas, for the
    other replicas of the group, with their p2p ports, and for managers that have moved.

    A server that `leads` its group also learns whether clients can find it. If it does not answer at the address that
    clients know, `missed` has this address, and `found` the numbers of the other replicas that do answer at theirs.
    """

    arguments, response, errors = _call(
        "cluster, partition: Integer, replica: Integer, disk, api_port: Integer, p2p_port: Integer, peers, "
        "rf: Integer, has_vote: Boolean?, leads: Boolean? "
        "-> cluster, epoch: Integer, ownership: Blob, first?, wanted, left?, addresses?, missed?, found?",
        errors.Rejected,
        errors.Removed,
    )


class ReplaceDisk(amp.Command):
    """For managers: give up the lost disk of a node. The next empty disk that the node starts with replaces it."""

    arguments, response, errors = _call("node ->", errors.Rejected)


class Move(amp.Command):
    """For managers: change the addresses at which clients find these nodes.

    `nodes` has NODE=HOST:PORT for each, separated by commas. The answer is Rejected if a node does not answer at its
    new address.
    """

    arguments, response, errors = _call("nodes ->", errors.Rejected)


class Join(amp.Command):
    """For managers: let a machine with an empty disk join the cluster.

    `disk` has 16 random bytes that the machine keeps, and `address` is for all of its nodes. It has to accept
    connections there, but must not answer yet. The answer has the number of its nodes, the number of partitions, and
    what the first managers were, encoded as in `madkv.raft.configuration`. A repeated call gets the same answer.
    """

    arguments, response, errors = _call(
        "disk, address -> cluster, replica: Integer, partitions: Integer, first", errors.Rejected, errors.Removed
    )


class Certify(amp.Command):
    """For the machine that has made an invitation: let a newcomer in.

    The newcomer shows a certificate that it has signed itself, and can make no other call. `password` is that of the
    invitation. The answer has a certificate for the newcomer's key, or for a `machine`, the key of the store's CA.
    """

    arguments, response, errors = _call("password, machine: Boolean -> pem", errors.Rejected)


class Remove(amp.Command):
    """For managers: let a machine leave the cluster for good. `disk` is that of any of its nodes.

    The answer comes when it is decided. Then the leaders of all groups change their members. A repeated call gets the
    same answer.
    """

    arguments, response, errors = _call("disk ->", errors.Rejected)


class Backup(amp.Command):
    """For the leader of a partition in a cluster: return all pairs of its group, as of one point in time, in pages.

    Make the first call without `cursor`. Its answer also describes the point in time: the last applied log entry
    (`index` and `term`), the name of the `group`, and its ranges (`ownership`, encoded as in `madkv.ranges`). `token`
    is the highest token that the group has given; it is absent if there is none. The backup has all writes that were
    acknowledged before this call, except keys that are bound to leases.

    If an answer has a cursor, there are more pages: ask for the next one with this cursor, on the same connection. A
    cursor is valid once. ScanExpired means that the server no longer keeps this state: begin again. Busy means that
    there are too many backups.

    To read several groups as of one point in time, make the first call to each with `waits`. Then the answer has no
    pairs yet, and Watch tells whether anything was changed after its `position`. The same call with a cursor keeps the
    state for a later page. A first call with `waits` drops the states that the server keeps for this connection.
    """

    arguments, response, errors = _call(
        "cursor: Integer?, waits: Boolean? -> pairs: Pairs, cursor: Integer?, "
        "group?, index: Integer?, term: Integer?, ownership: Blob?, token: Integer?, position?",
        errors.ScanExpired,
        errors.Rejected,
    )


class TransferLeader(amp.Command):
    """For the leader of any group: transfer the leadership to the replica with this number.

    The answer comes when that replica leads, and has its term. The answer is Rejected if the replica is not a member,
    is behind, or has not become the leader in time.
    """

    arguments, response, errors = _call("replica: Integer -> term: Integer", errors.Rejected)


class RaiseLevel(amp.Command):
    """For the leader of any group: raise the group to this format level, if it has a lower one.

    The answer has the level of the group after that. It is Rejected if a member does not know the level or does not
    answer.
    """

    arguments, response, errors = _call("level: Integer -> level: Integer", errors.Rejected)


# --- Between the replicas of one group, on their p2p ports ------------------------------------------------------------


class PeerHello(amp.Command):
    """Identify a replica to a peer, and name the peer that it expects. This is the first call on a connection.

    `version` is the format level of the replica's group. A peer that does not know this level answers VERSION_MISMATCH.
    From level 4 on, `addresses` says where the peer finds the other replicas, and a server names the `managers`.
    """

    arguments, response, errors = _call(
        "version: Integer, cluster, group, replica: Integer, disk, to: Integer, ports -> disk, addresses?, managers?",
        errors.Rejected,
        errors.VersionMismatch,
    )


class KnownLevel(amp.Command):
    """Return the highest format level that a replica of the group knows.

    MadKV's first version knows level 1, and not this command.
    """

    arguments, response, errors = _call("group? -> level: Integer")


class Raft(amp.Command):
    """Send a message of Raft to the replica that answered PeerHello. There is no answer, so it has no `_ask`."""

    arguments = _fields("message: Blob")
    requiresAnswer = False


class News(amp.Command):
    """Tell a client where the managers are, after other machines have joined. Servers send it without a call."""

    arguments = _fields("managers")
    requiresAnswer = False


class Introduce(amp.Command):
    """Identify a manager to another one, with its options. The answer has the first configuration, if there is one."""

    arguments, response, errors = _call(
        "replica: Integer, disk, ports, age: Integer, settings: Blob -> replica: Integer, disk, seen, cluster, first?",
        errors.Rejected,
    )
