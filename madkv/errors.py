"""All errors that MadKV raises for its users. If one of its own invariants is broken, it raises AssertionError.

Errors with a `code` can be sent: a server answers with the code and one line of text, as a declared AMP error, and the
client raises the same error again (`from_code`).
"""


class MadKVError(Exception):
    """Base of all errors for users."""

    code = b""


class InvalidArgument(MadKVError):
    """An argument is missing, malformed, or has a wrong size. The call was not executed. Do not retry it."""

    code = b"INVALID_ARGUMENT"


class Refused(MadKVError):
    """Base of temporary refusals. The call was not executed, and can be tried again unchanged."""


class Busy(Refused):
    """There are too many calls, sessions or recorded answers. The call was not executed. Wait, and try it again."""

    code = b"BUSY"


class NotLeader(Refused):
    """This replica is not the leader of its group. The call was not executed. Try another replica."""

    code = b"NOT_LEADER"

    def __init__(self, description: str, leader: int | None = None) -> None:
        super().__init__(description)
        self.leader = leader
        """The number of the leader, as far as this replica knows; None if it knows of none."""


class WrongPartition(Refused):
    """The key belongs to another group now. The call was not executed. The partition map tells which group owns it."""

    code = b"WRONG_PARTITION"

    def __init__(self, description: str, epoch: int = 0) -> None:
        super().__init__(description)
        self.epoch = epoch
        """The epoch of the map that the replica uses. An older map does not help."""


class Rejected(MadKVError):
    """The configuration or the request does not match this cluster. Trying again does not help."""

    code = b"REFUSED"


class Removed(Rejected):
    """This machine was removed from its cluster. Its disks can never be used there again."""

    code = b"REMOVED"


class TooOld(Rejected):
    """The leader of a group has a version or a format level without what was asked, so no other replica can help."""


class Interrupted(MadKVError):
    """The replica lost its leadership or stopped before it knew the outcome. Try the same call again to learn it."""

    code = b"INTERRUPTED"


class Locked(Busy):
    """A transaction across partitions has locked a key. The call was not executed. Clients see this as Busy."""


class UnknownSession(MadKVError):
    """The session was never opened here, was closed, or has expired. The call was not executed."""

    code = b"UNKNOWN_SESSION"


class StaleCall(MadKVError):
    """The sequence number is below the session's floor, so the client already has the answer. The call was not executed
    again."""

    code = b"STALE_CALL"


class ScanExpired(MadKVError):
    """The server no longer keeps the state that this scan or backup reads. Start again from the beginning."""

    code = b"SCAN_EXPIRED"


class VersionMismatch(MadKVError):
    """The two sides speak different versions of the protocol."""

    code = b"VERSION_MISMATCH"


class InternalError(MadKVError):
    """The server had an unexpected failure, which its log describes. It is unknown whether the call took effect."""

    code = b"INTERNAL_ERROR"


class ProtocolError(MadKVError):
    """The other side sent data that does not follow the protocol. The connection cannot be used any more."""


class UnknownCommand(ProtocolError):
    """The other side does not know the command. It runs an older version, or is another kind of node."""

    code = b"UNHANDLED"  # AMP's own


class TLSError(ProtocolError):
    """One side refuses the other's certificate, or does not use TLS. Trying again helps after this is corrected."""


class OutOfFiles(MadKVError):
    """The process or the system has too many open files for another connection. The call was not executed."""


class OutcomeUnknown(MadKVError):
    """A write's answer was lost, and the session that recorded it has ended. The write may have taken effect or not."""


class TimedOut(MadKVError):
    """A call took longer than the client's time-out. Unless it is a WriteTimedOut, it has no effect, now or later."""


class WriteTimedOut(TimedOut, OutcomeUnknown):
    """A write was sent and took longer than the client's time-out. It may have taken effect, or may still do so.

    It does not take effect after a later write of the same client to the same key. In a cluster, that does not hold for
    keys of different partitions.
    """


class InUse(MadKVError):
    """Another call of this client is running, in the code that a signal handler has interrupted. Nothing was sent."""


class LockTaken(MadKVError):
    """Another client held the lock for as long as this one was willing to wait."""


class LockTimedOut(LockTaken, TimedOut):
    """The store did not answer for as long as this client was willing to wait for a lock."""


class LeaseLost(MadKVError):
    """The lease has ended. Or it may have ended, because the store did not answer for the whole life of the lease."""


class LockLost(LeaseLost):
    """The lease of a lock has ended, or may have ended. Another client may hold the lock now."""


class Abandoned(MadKVError):
    """The client was closed, or its results have no reader any more. The call may have taken effect or not."""


WIRE_ERRORS: tuple[type[MadKVError], ...] = (
    InvalidArgument,
    Busy,
    NotLeader,
    WrongPartition,
    Interrupted,
    UnknownSession,
    StaleCall,
    ScanExpired,
    VersionMismatch,
    InternalError,
    Rejected,
    Removed,
)
_BY_CODE = {error.code: error for error in WIRE_ERRORS}


def from_code(code: bytes, description: str) -> MadKVError:
    """Return the error with this code. For a code that this version does not know, return a ProtocolError."""
    kind = _BY_CODE.get(code)
    if kind is None:
        error = UnknownCommand if code == UnknownCommand.code else ProtocolError
        return error(f"unexpected error {shown(code)}: {description}")
    return kind(description)


def shown(text: bytes, bytes_max: int = 40) -> str:
    """Return received bytes as printable text that fits on one line of a message or log."""
    line = text[:bytes_max].decode(errors="backslashreplace")
    return line if line.isprintable() else ascii(line)


class NotSeen(MadKVError):
    """The state of a cluster is not known: no manager answers, or the addresses are not those of its managers."""
