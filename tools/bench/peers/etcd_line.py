"""Line client for etcd on grpcio, the official gRPC library and a Python user's usual choice."""

import sys
from typing import Any

import grpc

from tools.bench.peers.etcd_messages import EtcdStore
from tools.bench.peers.serving import serve


def connect(address: str) -> EtcdStore:
    """Return a client for the member at `address`."""
    unlimited = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
    channel = grpc.insecure_channel(address, options=unlimited)
    methods: dict[str, Any] = {}

    def call(path: str, request: Any, response: Any) -> Any:
        method = methods.get(path)
        if method is None:
            encode = type(request).SerializeToString
            method = methods[path] = channel.unary_unary(path, encode, response.FromString)
        return method(request)

    return EtcdStore(call)


if __name__ == "__main__":
    sys.exit(serve("tools.bench.peers.etcd_line", connect, (grpc.RpcError,)))
