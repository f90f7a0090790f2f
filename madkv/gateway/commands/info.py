"""The commands with which tools such as `redis-cli --stat`, exporters and key browsers examine a server.

They report only what the gateway knows. A figure that it would have to guess, or could get only by reading a whole
database, is left out.
"""

import os
import secrets
import time
from collections import Counter
from contextlib import suppress

import attrs

from madkv import __version__
from madkv.gateway.commands.keys import Glob
from madkv.gateway.commands.session import REDIS_VERSION
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command
from madkv.gateway.limits import CONNECTIONS_MAX
from madkv.gateway.numbers import integer
from madkv.gateway.resp import Error, Reply, Verbatim, as_text
from madkv.gateway.values import encode_value
from madkv.gateway.view import Session, View
from madkv.limits import MIB
from madkv.system.small_files import read_bytes

Fields = dict[str, object]


@attrs.define
class Statistics:
    """What this gateway process has served."""

    run_id: str = attrs.field(factory=lambda: secrets.token_hex(20))
    started: float = attrs.field(factory=time.monotonic)
    connections: int = 0
    connections_max: int = CONNECTIONS_MAX
    accepted_connections: int = 0
    refused_connections: int = 0
    received_bytes: int = 0
    sent_bytes: int = 0
    commands: Counter[str] = attrs.field(factory=Counter)
    """By name, without those that scripts call."""


def _sections(session: Session) -> dict[str, Fields]:
    served: Statistics = session.statistics
    uptime, cpu = int(time.monotonic() - served.started), os.times()
    return {
        "Server": {
            "redis_version": REDIS_VERSION,
            "madkv_version": __version__,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "run_id": served.run_id,
            "uptime_in_seconds": uptime,
            "uptime_in_days": uptime // 86_400,
        },
        # Redis counts as blocked only the clients that wait in a blocking command, and the gateway has none.
        "Clients": {
            "connected_clients": served.connections,
            "maxclients": served.connections_max,
            "blocked_clients": 0,
        },
        "Memory": {**_memory(), "maxmemory_policy": "noeviction"},
        "Persistence": {"loading": 0},
        "Stats": {
            "total_connections_received": served.accepted_connections,
            "total_commands_processed": served.commands.total(),
            "total_net_input_bytes": served.received_bytes,
            "total_net_output_bytes": served.sent_bytes,
            "rejected_connections": served.refused_connections,
            "evicted_keys": 0,
            "pubsub_channels": len(session.bus.channels),
            "pubsub_patterns": len(session.bus.patterns),
        },
        "Replication": {"role": "master"},
        "CPU": {"used_cpu_sys": f"{cpu.system:.6f}", "used_cpu_user": f"{cpu.user:.6f}"},
        "Cluster": {"cluster_enabled": 0},
    }


def _memory() -> Fields:
    """Return the resident size of this process, if the system has /proc."""
    with suppress(OSError):
        size = int(read_bytes("/proc/self/statm").split()[1]) * os.sysconf("SC_PAGE_SIZE")
        return {"used_memory": size, "used_memory_human": f"{size / MIB:.2f}M", "used_memory_rss": size}
    return {}


@command("info", -1, Kind.READ)
def info(view: View, *sections: bytes) -> Reply:
    wanted = {as_text(each).lower() for each in sections}
    is_all = not wanted or wanted & {"all", "default", "everything"}
    texts = [
        f"# {name}\r\n" + "".join([f"{field}:{value}\r\n" for field, value in fields.items()])
        for name, fields in _sections(view.session).items()
        if is_all or name.lower() in wanted
    ]
    return Verbatim(b"txt:" + "\r\n".join(texts).encode())


@command("config|get", -3, Kind.SESSION)
def config_get(view: View, *patterns: bytes) -> Reply:
    settings = {
        b"databases": b"%d" % len(view.session.prefixes),
        b"maxclients": b"%d" % view.session.statistics.connections_max,
        b"maxmemory-policy": b"noeviction",
        b"notify-keyspace-events": b"",
        b"timeout": b"0",  # Idle connections stay open.
    }
    globs = [Glob(each.lower()) for each in patterns]
    return {name: value for name, value in settings.items() if any(glob.matches(name) for glob in globs)}


@command("client|id", 2, Kind.SESSION)
def client_id(view: View) -> Reply:
    return view.session.number


@command("memory|usage", -3, Kind.READ)
def memory_usage(view: View, key: bytes, *words: bytes) -> Reply:
    """Return the size of a key's pair in the store. That is exact, so the number of samples does not matter."""
    if words and (len(words) != 2 or words[0].lower() != b"samples" or integer(words[1]) < 0):
        raise Error(SYNTAX_ERROR)
    value = view.value(key)
    return None if value is None else len(view.session.prefix + key) + len(encode_value(value))
