"""Histories of client calls and responses: the checker's input, and its file format.

A history is an unordered list of operations timed by a single clock. Files are JSON Lines: the first object describes
the run, and each subsequent one is an operation. Bytes are encoded as Latin-1, which can represent any key or value.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Literal

import attrs

Kind = Literal["PUT", "SWAP", "GET", "DELETE", "SCAN"]
KINDS: tuple[Kind, ...] = ("PUT", "SWAP", "GET", "DELETE", "SCAN")
Pairs = tuple[tuple[bytes, bytes], ...]
Result = bool | bytes | None | Pairs
"""For PUT and DELETE, whether the key existed. For SWAP and GET, the (old) value or None. For SCAN, the pairs."""

FORMAT = 1


@attrs.frozen
class Operation:
    """One client call and its response.

    For a SCAN, `key` and `value` hold the range bounds. `returned_ns` is None if the client or the run stopped before
    the response arrived. The operation may then have taken effect at any time after its call, or never, and `result` is
    meaningless.
    """

    client: int
    kind: Kind
    key: bytes
    value: bytes | None
    called_ns: int
    returned_ns: int | None
    result: Result = None


def write_history(path: Path, about: Mapping[str, Any], history: Iterable[Operation]) -> None:
    """Write a history to a file, creating parent directories as needed."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as file:
        file.write(json.dumps({"madkv_history": FORMAT, **about}) + "\n")
        for operation in history:
            record = {
                "client": operation.client,
                "kind": operation.kind,
                "key": _text(operation.key),
                "value": _text(operation.value),
                "called_ns": operation.called_ns,
                "returned_ns": operation.returned_ns,
                "result": _to_json(operation.result),
            }
            file.write(json.dumps(record) + "\n")


def read_history(path: Path) -> tuple[dict[str, Any], list[Operation]]:
    """Read the header and the operations that `write_history` wrote. Raises ValueError."""
    with path.open() as file:
        try:
            about = json.loads(file.readline())
            if not isinstance(about, dict) or about.get("madkv_history") != FORMAT:
                raise ValueError("not a history of this version")
            return about, [_operation(json.loads(line)) for line in file]
        except (json.JSONDecodeError, KeyError, TypeError) as error:
            raise ValueError(f"{path} is not a history: {error}") from None
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from None


def _text(data: bytes | None) -> str | None:
    return None if data is None else data.decode("latin-1")


def _bytes(text: str | None) -> bytes | None:
    return None if text is None else text.encode("latin-1")


def _to_json(result: Result) -> bool | str | list[list[str]] | None:
    if isinstance(result, bytes):
        return result.decode("latin-1")
    if isinstance(result, tuple):
        return [[key.decode("latin-1"), value.decode("latin-1")] for key, value in result]
    return result


def _operation(record: dict[str, Any]) -> Operation:
    result = record["result"]
    if isinstance(result, str):
        result = result.encode("latin-1")
    elif isinstance(result, list):
        result = tuple((key.encode("latin-1"), value.encode("latin-1")) for key, value in result)
    if record["kind"] not in KINDS:
        raise ValueError(f"no such kind of operation: {record['kind']!r}")
    return Operation(
        record["client"],
        record["kind"],
        record["key"].encode("latin-1"),
        _bytes(record["value"]),
        record["called_ns"],
        record["returned_ns"],
        result,
    )


Ours = Callable[[bytes], bool]
"""A predicate for keys that belong to the history, which no other program can have written."""
