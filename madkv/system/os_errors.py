"""Details for messages about OS errors: who owns a file, and which process holds a lock or a port.

Only Linux reveals the process, and only if it belongs to the same user.
"""

import errno
import os
import sys
from contextlib import suppress

UNKNOWN = "another process"
_LISTENING = "0A"


def explain(error: OSError) -> str:
    """Format an error as its path, if it has one, and its reason."""
    if error.errno is None or not isinstance(error.filename, (str, os.PathLike)):
        return str(error)
    return f"{error.filename}: {reason(error, error.filename)}"


def explain_write(error: OSError, directory: os.PathLike[str]) -> str:
    """Like `explain`, for a write to a file in `directory`. A full or failing disk's error usually has no path."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"the disk of {os.path.abspath(directory)} is full: free some space there"
    if error.errno == errno.EIO and error.filename is None:
        return f"{os.path.abspath(directory)}: {error.strerror}"
    return explain(error)


def reason(error: OSError, path: str | os.PathLike[str]) -> str:
    """Return why `path` is unusable, such as `Permission denied: it belongs to root, and this process runs as me`.

    If the path does not exist, the owner of its nearest existing ancestor is reported. Such files are typically left by
    a daemon that another user once started.
    """
    text = error.strerror or str(error)
    if sys.platform == "win32" or error.errno not in (errno.EACCES, errno.EPERM):
        return text
    existing = requested = os.path.abspath(path)
    while not os.path.exists(existing) and existing != os.sep:
        existing = os.path.dirname(existing)
    owner, user = os.stat(existing).st_uid, os.geteuid()
    if owner == user:
        return text
    what = "it" if existing == requested else existing
    return f"{text}: {what} belongs to {_name(owner)}, and this process runs as {_name(user)}"


def _name(user: int) -> str:
    if sys.platform != "win32":
        import pwd  # the clients import this module, also on Windows

        with suppress(KeyError):
            return pwd.getpwuid(user).pw_name
    return f"user {user}"


def holder_of_lock(file: int) -> str:
    """Return the process that holds the lock on an open file or directory, such as `process 42 (madkv)`."""
    inode = str(os.fstat(file).st_ino)
    for lock in _rows("locks"):
        if lock[1] == "FLOCK" and lock[5].rpartition(":")[2] == inode:
            return _shown(lock[4])
    return UNKNOWN


def holder_of_port(port: int) -> str:
    """Return the process that listens on a TCP port, in the same form as `holder_of_lock`."""
    rows = [row for table in ("net/tcp", "net/tcp6") for row in _rows(table) if row[3] == _LISTENING]
    sockets = {f"socket:[{row[9]}]" for row in rows if int(row[1].rpartition(":")[2], 16) == port}
    for process in filter(str.isdigit, os.listdir("/proc")) if sockets else ():
        with suppress(OSError):  # the process has exited, or belongs to another user
            if any(os.readlink(f"/proc/{process}/fd/{fd}") in sockets for fd in os.listdir(f"/proc/{process}/fd")):
                return _shown(process)
    return UNKNOWN


def _rows(table: str) -> list[list[str]]:
    with suppress(OSError), open(f"/proc/{table}") as file:
        return [row.split() for row in file]
    return []


def _shown(process: str) -> str:
    try:
        with open(f"/proc/{process}/comm") as file:
            return f"process {process} ({file.read().strip()})"
    except OSError:  # for example, if the process is in another container
        return UNKNOWN
