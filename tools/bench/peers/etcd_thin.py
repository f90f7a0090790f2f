"""Line client for etcd, with minimal gRPC over one blocking socket.

For TLS, the address is followed by the absolute path of a directory from `madkv certificates`: HOST:PORT/DIRECTORY.
"""

import socket
import ssl
import sys
from contextlib import closing
from typing import Any

from madkv.client.io.event_loop import READ_BYTES
from madkv.model.addresses import parse_address
from tools.bench.peers.etcd_messages import STATUS, EtcdStore, StatusRequest, StatusResponse
from tools.bench.peers.http2 import Connection, RpcError
from tools.bench.peers.serving import serve


def tls_context(directory: str) -> ssl.SSLContext:
    """Return a client's context, with the certificates in a directory."""
    context = ssl.create_default_context(cafile=f"{directory}/ca.pem")
    context.load_cert_chain(f"{directory}/client.pem", f"{directory}/client.key")
    context.set_alpn_protocols(["h2"])
    return context


class Caller:
    """A blocking gRPC connection with one call in flight at a time."""

    def __init__(self, address: str, timeout_seconds: float | None = None) -> None:
        address, slash, directory = address.partition("/")
        host, port = parse_address(address)
        self._socket = socket.create_connection((host, port), timeout_seconds)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if slash:
            self._socket = tls_context(f"/{directory}").wrap_socket(self._socket, server_hostname=host)
        self._connection = Connection(address)
        self._socket.sendall(self._connection.greeting())

    def call(self, path: str, request: Any, response: Any) -> Any:
        """Perform an RPC and return its response. Raises RpcError or OSError."""
        _, data = self._connection.call(path, request.SerializeToString())
        self._socket.sendall(data)
        while True:
            received = self._socket.recv(READ_BYTES)
            if not received:
                raise RpcError("the server closed the connection")
            done, reply = self._connection.receive(received)
            if reply:
                self._socket.sendall(reply)
            if done:
                return response.FromString(done[0][1])

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def connect(address: str) -> EtcdStore:
    """Return a client for the member at `address`."""
    return EtcdStore(Caller(address).call)


def status(address: str, timeout_seconds: float) -> tuple[str, bool]:
    """Return a member's version and whether it is the leader. Raises RpcError or OSError."""
    caller = Caller(address, timeout_seconds)
    try:
        answer = caller.call(STATUS, StatusRequest(), StatusResponse)
    finally:
        caller.close()
    return answer.version, answer.leader != 0 and answer.leader == answer.header.member_id


def serves(address: str, timeout_seconds: float) -> bool:
    """Return True once a member has served a linearizable read, and so has caught up. Raises RpcError or OSError."""
    with closing(Caller(address, timeout_seconds)) as caller:
        return EtcdStore(caller.call).get(b"absent") is None


if __name__ == "__main__":
    sys.exit(serve("tools.bench.peers.etcd_thin", connect, (RpcError, OSError)))
