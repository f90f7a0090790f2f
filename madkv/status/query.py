"""Asks nodes over the network for their state: one or many, each once."""

import errno
import json
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from madkv.addresses import parse_address
from madkv.client.blocking import connector
from madkv.client.io.event_loop import Loop, Unreachable
from madkv.errors import MadKVError, ProtocolError, TimedOut
from madkv.node_id import is_node
from madkv.partitions import PartitionMap
from madkv.tls import TLSFiles, check_hello
from madkv.wire import codec
from madkv.wire.boxes import Box

ASK_SECONDS = 1.0
"""How long a node may take to answer. A stopped process never answers."""
ASKED_AT_ONCE = 64

_UNREACHABLE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN)

Status = dict[str, Any]
_KINDS = {
    **dict.fromkeys(("node", "role", "version", "waiting", "cluster", "http", "transaction_groups"), str),
    **dict.fromkeys(("term", "commit", "applied", "first", "last", "data_bytes", "log_bytes", "forgotten"), int),
    **dict.fromkeys(("leaderless_seconds", "stalled_seconds", "certificate_days", "certificate_seconds"), int),
    **dict.fromkeys(("level", "known_level", "connections", "in_flight"), int),
    **dict.fromkeys(("transactions", "transaction_seconds", "transaction_waits"), int),
    "uptime": float,
    "voters": list,
    "events": list,
    "former": list,
    "calls": dict,
    "nodes": dict,
}
"""The types of all values in a status that are used here. A later version may report more."""
_SLOT = ("disk", "state", "address")
_AGO_SECONDS_MAX = 1e9


def ask(
    address: str,
    command: bytes,
    fields: bytes = b"",
    files: TLSFiles | None = None,
    seconds_max: float = ASK_SECONDS,
) -> Box:
    """Return the answer to a command; `fields` are its encoded arguments.

    If a port has nodes of several groups, a manager answers, or the group that `address` names, as in
    `s0@127.0.0.1:3777`.

    `files` are the TLS files. If they are None, environment variables may name them; otherwise there is no TLS. Raises
    OSError, MadKVError, and TimeoutError if the answer is not complete after `seconds_max`.
    """
    group, _, where = address.rpartition("@")
    loop = Loop(connector(files))
    loop.deadline = time.monotonic() + ASK_SECONDS

    async def work() -> Box:
        connection = await loop.connect(parse_address(where), seconds_max)
        loop.deadline = time.monotonic() + seconds_max
        hello = await connection.call(codec.HELLO, codec.hello_fields(group or "m"))
        check_hello(connection.certified, hello)
        if command == codec.GET_MAP and hello.get(b"role") != b"manager":
            raise ProtocolError("it is not a manager")
        return await connection.call(command, fields)

    try:
        return loop.run(work())
    except TimedOut:
        raise TimeoutError("no answer in time") from None
    except Unreachable as error:
        raise error.why from None
    finally:
        loop.close()


def ask_statuses(addresses: Iterable[str], files: TLSFiles | None = None) -> list[Status | str]:
    """Return the status of the node at each address, or its fault. All are asked at the same time."""
    with ThreadPoolExecutor(ASKED_AT_ONCE) as pool:
        return list(pool.map(partial(ask_status, files=files), addresses))


def ask_status(address: str, files: TLSFiles | None = None) -> Status | str:
    """Return a node's status, or what is wrong with its answer in the words of `fault_of`."""
    try:
        status = read_status(codec.take_answer_blob(ask(address, codec.STATUS, files=files), b"status"))
    except (OSError, MadKVError) as error:
        return fault_of(error)
    return "its answer is not the status of a node" if status is None else status


def fault_of(error: Exception) -> str:
    """Return why a node could not be asked, such as an expired certificate or an unknown host name.

    Return an empty text if the node simply does not answer.
    """
    if isinstance(error, (ConnectionError, TimeoutError)):
        return ""
    if isinstance(error, OSError):
        return "" if error.errno in _UNREACHABLE else error.strerror or str(error)
    return str(error)


def read_status(text: bytes) -> Status | None:
    """Decode a node's status. Return None if a value has a wrong type or contains characters that cannot be printed."""
    try:
        status = json.loads(text)
    except (ValueError, RecursionError):
        return None
    return status if isinstance(status, dict) and _is_status(status) else None


def _is_status(said: Status) -> bool:
    if not all(type(said[name]) is kind for name, kind in _KINDS.items() if name in said):
        return False
    slots, calls = said.get("nodes", {}), said.get("calls", {})
    texts = [value for name, value in said.items() if _KINDS.get(name) is str]
    for name, slot in slots.items():
        texts += [name if is_node(name) else None, *(slot.get(part) if type(slot) is dict else None for part in _SLOT)]
    return (
        all(type(text) is str and text.isprintable() for text in texts)
        and type(said.get("leader")) in (int, type(None))
        and ("term" in said or said.get("role") != "leader")
        and ("applied" in said or not slots)
        and all(type(counts) is list and all(type(count) is int for count in counts) for counts in calls.values())
        and all(map(_is_event, said.get("events", ())))
    )


def _is_event(said: Any) -> bool:
    """Return whether this is an event as nodes report it."""
    if type(said) is not dict or type(said.get("ago")) not in (int, float) or not 0 <= said["ago"] < _AGO_SECONDS_MAX:
        return False
    numbers = [said.get(name) for name in ("peer", "term", "leader")]
    is_leader_known = said.get("what") != "leader" or type(said.get("term")) is int
    return is_leader_known and all(number is None or type(number) is int for number in numbers)


def known_level(status: Status) -> int:
    """Return the highest format level that a node knows. The first version does not report it, and knows 1."""
    return int(status.get("known_level", 1))


def ask_map(managers: str, files: TLSFiles | None = None) -> PartitionMap | None:
    """Return the partition map of the first of these managers that has it; None if no manager has it."""
    for address in managers.split(","):
        try:
            return PartitionMap.decode(codec.take_answer_blob(ask(address, codec.GET_MAP, files=files), b"map"))
        except (OSError, MadKVError):
            pass  # the next one may have it
    return None
