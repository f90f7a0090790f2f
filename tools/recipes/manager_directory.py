"""Lets `p2::manager` and `p2::service` find each other's data.

The course gives the manager's directory two names: `backer.m.PORT` in the first recipe, and `backer.m` in the second.
"""

from pathlib import Path

from madkv.errors import MadKVError
from madkv.model.addresses import Address, parse_addresses
from madkv.model.partitions import MANAGERS
from madkv.storage.directory.directory import DATA_FILE


def manager_directory(given: str, port: str, servers: str) -> str:
    """Return the directory of the other name if only that has a cluster, and of these servers. Else return `given`."""
    if given.endswith(".m"):
        other = f"{given}.{port}"
    elif given.endswith(f".m.{port}"):
        other = given.removesuffix(f".{port}")
    else:
        return given
    try:
        if _servers_in(other) == parse_addresses(servers) and not _servers_in(given):
            return other
    except MadKVError, OSError:
        pass  # The manager explains an invalid list or an unreadable directory.
    return given


def _servers_in(directory: str) -> list[Address]:
    """Return the servers of a manager's cluster; none if it has no cluster, or no server has ever registered."""
    if not Path(directory, DATA_FILE).exists():
        return []
    from madkv.manager.logged_state import stopped_state  # slow to import, and rarely needed

    state, _ = stopped_state(Path(directory))
    has_servers = any(partition != MANAGERS for partition, _ in state.slots)
    return list(state.settings.servers) if has_servers else []
