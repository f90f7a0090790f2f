"""Infrequent requests and responses as attrs classes, whose attributes are the fields on the wire.

A field has its attribute's name, without a leading `is_`. It is omitted while it has its default value.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from types import NoneType, UnionType
from typing import Any, NamedTuple, NewType, get_args

import attrs

from madkv.errors import InvalidArgument, ProtocolError, shown
from madkv.model.addresses import Address, parse_address, parse_nodes, show_address, show_nodes
from madkv.model.ranges import Ownership
from madkv.model.rights import Table
from madkv.raft.configuration import Configuration
from madkv.wire import codec
from madkv.wire.boxes import Box

Reason = NewType("Reason", str)
"""Text for operators. It arrives shortened and printable."""
REASON_BYTES_MAX = 400


class _Type(NamedTuple):
    amp_name: str
    take: Callable[[Box, bytes], Any]
    convert: Callable[[Any], Any] = lambda value: value
    """Prepares a value for `codec.fields`."""


def _parsed(parse: Callable[[bytes], Any]) -> Callable[[Box, bytes], Any]:
    return lambda box, name: parse(codec.take_blob(box, name))


def _by_number(parse: Callable[[Any], Any]) -> _Type:
    """Return the type of a JSON object whose keys are numbers."""
    take = _parsed(lambda data: {int(number): parse(each) for number, each in json.loads(data).items()})
    return _Type("String", take, json.dumps)


def _reason(text: bytes) -> str:
    return shown(text, REASON_BYTES_MAX)


def _nodes(text: bytes) -> dict[str, Address]:
    return parse_nodes(text.decode()) if text else {}


def _size(number: Any) -> int:
    return min(abs(int(number)), codec.INTEGER_MAX)


_TYPES: dict[Any, _Type] = {
    int: _Type("Integer", codec.take_integer),
    bool: _Type("Boolean", lambda box, name: box[name] == b"True"),
    bytes: _Type("String", codec.take_bytes),
    str: _Type("String", codec.take_text),
    Reason: _Type("String", _parsed(_reason)),
    Address: _Type("String", _parsed(lambda data: parse_address(data.decode())), show_address),
    Configuration: _Type("String", _parsed(Configuration.decode)),
    Ownership: _Type("Blob", _parsed(Ownership.decode)),
    Table: _Type("Blob", _parsed(Table.decode)),
    tuple[int, ...]: _Type("String", lambda box, name: codec.take_ports(box, name) if box[name] else ()),
    Mapping[str, Address]: _Type("String", _parsed(_nodes), show_nodes),
    Mapping[int, int]: _by_number(_size),
    Mapping[int, Reason]: _by_number(lambda why: _reason(why.encode())),
    Mapping[int, tuple[int, int]]: _by_number(lambda pair: (_size(pair[0]), _size(pair[1]))),
}


def _fields_of(kind: type) -> Iterator[tuple[str, Any, _Type]]:
    """Yield each field's name on the wire, its attribute, and its type."""
    for attribute in attrs.fields(kind):
        hint = attribute.type
        if isinstance(hint, UnionType):
            (hint,) = set(get_args(hint)) - {NoneType}
        yield attribute.name.removeprefix("is_"), attribute, _TYPES[hint]


def declaration(kind: type) -> str:
    """Return the fields of a class in the form that `declarations.declare` takes."""
    return ", ".join(
        f"{name}: {wire.amp_name}{'' if attribute.default is attrs.NOTHING else '?'}"
        for name, attribute, wire in _fields_of(kind)
    )


def encode(message: object) -> bytes:
    """Encode a request or a response."""
    values = {}
    for name, attribute, wire in _fields_of(type(message)):
        if (value := getattr(message, attribute.name)) != attribute.default:
            values[name] = wire.convert(value)
    return codec.fields(**values)


def take_request[T](kind: type[T], box: Box) -> T:
    """Decode a request. Raises InvalidArgument."""
    values = {}
    for name, attribute, wire in _fields_of(kind):
        if name.encode() in box or attribute.default is attrs.NOTHING:
            try:
                values[attribute.name] = wire.take(box, name.encode())
            except InvalidArgument:
                raise
            except ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError:
                raise InvalidArgument(f"the argument {name!r} is malformed") from None
    return kind(**values)


def take_response[T](kind: type[T], box: Box) -> T:
    """Decode a response. Raises ProtocolError."""
    try:
        return take_request(kind, box)
    except InvalidArgument as error:
        raise ProtocolError(f"a response is malformed: {error}") from None
