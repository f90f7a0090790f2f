"""Opens a connection from a node to the client port of another node of its store."""

from functools import partial
from typing import Any, Protocol

from madkv.errors import Busy
from madkv.model.addresses import Address, show_address
from madkv.model.node_id import NodeId, parse_node
from madkv.model.settings import shifted
from madkv.node.environment import Environment
from madkv.node.setup import Setup
from madkv.rpc.client import RPCClientProtocol, dial
from madkv.tls import check_hello
from madkv.wire import codec


class Dialler(Protocol):
    """The part of a Node that connects to others."""

    setup: Setup
    reactor: Any
    process: Environment
    directory: Any


async def connect_to(node: Dialler, to: NodeId, address: Address, seconds: float) -> RPCClientProtocol:
    """Connect to a node, and verify who responds. If `to` has no replica number, any member of its group will do.

    The other node may stay silent for `seconds`. It may have no store. Raises MadKVError and CONNECTION_ERRORS.
    """
    setup = node.setup
    if to.replica == setup.number and setup.listen is not None:  # A machine may not reach its own advertised address.
        address = shifted(setup.listen, address[1] - setup.port + setup.port_offset)
    build = partial(RPCClientProtocol, node.reactor, seconds)
    connection = await dial(node.reactor, address, build, tls=node.process.tls)
    try:
        hello = await connection.call(codec.HELLO, codec.hello_fields(to.group))
        check_hello(connection.certified, hello)
        found = parse_node(hello.get(b"node", b"").decode("ascii", "replace"))
        is_ours = hello.get(b"cluster", b"") in (b"", node.directory.identity.cluster.encode())
        if not is_ours or found.group != to.group or to.replica not in (None, found.place[1]):
            raise Busy(f"another node responds at {show_address(address)}")
    except Exception:  # including cancellation
        connection.abort()
        raise
    return connection
