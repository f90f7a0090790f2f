"""Tells users on Windows what runs only on a POSIX system: the servers, and the commands that manage them."""

from madkv.errors import Rejected


def require_posix(what: str) -> None:
    """Raise Rejected on Windows. `what` is the subject of the message."""
    try:
        import fcntl  # noqa: F401
    except ImportError:
        raise Rejected(f"{what} does not run on Windows: use WSL or Docker") from None
