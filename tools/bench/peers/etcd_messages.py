"""The messages of etcd's v3 API, built from its published field numbers.

Field numbers come from etcd's `rpc.proto`, `kv.proto` and `v3lock.proto`; unused fields are omitted, as protocol
buffers allow. The classes are built at import time, so no generated code has to match the installed protobuf version.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_PACKAGE = "madkv_etcd"
_KINDS = {"int64": 3, "uint64": 4, "bool": 8, "string": 9, "message": 11, "bytes": 12}
_MESSAGES: dict[str, dict[str, tuple[int, str]]] = {
    "Header": {"member_id": (2, "uint64"), "revision": (3, "int64")},
    "KeyValue": {"key": (1, "bytes"), "mod_revision": (3, "int64"), "value": (5, "bytes")},
    "RangeRequest": {
        "key": (1, "bytes"),
        "range_end": (2, "bytes"),
        "limit": (3, "int64"),
        "keys_only": (8, "bool"),
        "count_only": (9, "bool"),
    },
    "RangeResponse": {
        "header": (1, "Header"),
        "kvs": (2, "repeated KeyValue"),
        "more": (3, "bool"),
        "count": (4, "int64"),
    },
    "PutRequest": {"key": (1, "bytes"), "value": (2, "bytes"), "lease": (3, "int64"), "prev_kv": (4, "bool")},
    "PutResponse": {"header": (1, "Header"), "prev_kv": (2, "KeyValue")},
    "DeleteRangeRequest": {"key": (1, "bytes"), "range_end": (2, "bytes")},
    "DeleteRangeResponse": {"header": (1, "Header"), "deleted": (2, "int64")},
    "StatusRequest": {},
    "StatusResponse": {
        "header": (1, "Header"),
        "version": (2, "string"),
        "leader": (4, "uint64"),
        "term": (6, "uint64"),
        "applied": (7, "uint64"),
        "is_learner": (10, "bool"),
    },
    "Compare": {
        "result": (1, "int64"),
        "target": (2, "int64"),
        "key": (3, "bytes"),
        "mod_revision": (6, "int64"),
        "value": (7, "bytes"),
        "range_end": (64, "bytes"),
    },
    "RequestOp": {"range": (1, "RangeRequest"), "put": (2, "PutRequest")},
    "ResponseOp": {"range": (1, "RangeResponse")},
    "TxnRequest": {"compare": (1, "repeated Compare"), "success": (2, "repeated RequestOp")},
    "TxnResponse": {"header": (1, "Header"), "succeeded": (2, "bool"), "responses": (3, "repeated ResponseOp")},
    "LeaseGrantRequest": {"ttl": (1, "int64")},
    "LeaseGrantResponse": {"id": (2, "int64")},
    "LeaseRevokeRequest": {"id": (1, "int64")},
    "LockRequest": {"name": (1, "bytes"), "lease": (2, "int64")},
    "WatchCreateRequest": {
        "key": (1, "bytes"),
        "range_end": (2, "bytes"),
        "start_revision": (3, "int64"),
        "watch_id": (7, "int64"),
    },
    "WatchRequest": {"create": (1, "WatchCreateRequest")},
    "Event": {"kv": (2, "KeyValue")},
    "WatchResponse": {"watch_id": (2, "int64"), "created": (3, "bool"), "events": (11, "repeated Event")},
    "MemberAddRequest": {"peer_urls": (1, "repeated string"), "is_learner": (2, "bool")},
    "Ignored": {},
}


def _classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name=f"{_PACKAGE}.proto", package=_PACKAGE, syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            repeated, _, base = kind.rpartition(" ")
            added = message.field.add(name=field, number=number, label=3 if repeated else 1)
            added.type = _KINDS.get(base, _KINDS["message"])
            if base not in _KINDS:
                added.type_name = f".{_PACKAGE}.{base}"
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{_PACKAGE}.{name}")) for name in _MESSAGES
    }


MESSAGES = _classes()
RangeRequest = MESSAGES["RangeRequest"]
RangeResponse = MESSAGES["RangeResponse"]
PutRequest = MESSAGES["PutRequest"]
PutResponse = MESSAGES["PutResponse"]
DeleteRangeRequest = MESSAGES["DeleteRangeRequest"]
DeleteRangeResponse = MESSAGES["DeleteRangeResponse"]
StatusRequest = MESSAGES["StatusRequest"]
StatusResponse = MESSAGES["StatusResponse"]
Compare = MESSAGES["Compare"]
TxnRequest = MESSAGES["TxnRequest"]
TxnResponse = MESSAGES["TxnResponse"]
LeaseGrantRequest = MESSAGES["LeaseGrantRequest"]
LeaseGrantResponse = MESSAGES["LeaseGrantResponse"]
LeaseRevokeRequest = MESSAGES["LeaseRevokeRequest"]
LockRequest = MESSAGES["LockRequest"]
WatchRequest = MESSAGES["WatchRequest"]
WatchResponse = MESSAGES["WatchResponse"]
MemberAddRequest = MESSAGES["MemberAddRequest"]
Ignored = MESSAGES["Ignored"]

RANGE = "/etcdserverpb.KV/Range"
PUT = "/etcdserverpb.KV/Put"
DELETE = "/etcdserverpb.KV/DeleteRange"
TXN = "/etcdserverpb.KV/Txn"
MEMBER_ADD = "/etcdserverpb.Cluster/MemberAdd"
STATUS = "/etcdserverpb.Maintenance/Status"
LEASE_GRANT = "/etcdserverpb.Lease/LeaseGrant"
LEASE_REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
WATCH = "/etcdserverpb.Watch/Watch"
LOCK = "/v3lockpb.Lock/Lock"

# Values of a Compare's `result` and `target`. The default result is "equal".
LESS = 2
MOD_REVISION, VALUE = 2, 3


def range_end(end: bytes) -> bytes:
    """Return the successor of `end`: etcd's upper bound is exclusive, while SCAN's is inclusive."""
    return end + b"\0"


class EtcdStore:
    """Maps line interface calls to unary etcd RPCs on any transport. Reads are linearizable, etcd's default.

    A PUT or SWAP is one Put with `prev_kv`, which writes and reads the old value in the same transaction.
    """

    def __init__(self, call: Any) -> None:
        """`call(path, request, response_class)` must perform one RPC and return its response."""
        self._call = call

    def put(self, key: bytes, value: bytes) -> bool:
        """Set the value and return whether the key existed."""
        return bool(self._put(key, value).HasField("prev_kv"))

    def swap(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value and return the old one."""
        response = self._put(key, value)
        return response.prev_kv.value if response.HasField("prev_kv") else None

    def _put(self, key: bytes, value: bytes) -> Any:
        return self._call(PUT, PutRequest(key=key, value=value, prev_kv=True), PutResponse)

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None."""
        found = self._call(RANGE, RangeRequest(key=key), RangeResponse).kvs
        return found[0].value if found else None

    def delete(self, key: bytes) -> bool:
        """Delete the key and return whether it existed."""
        return bool(self._call(DELETE, DeleteRangeRequest(key=key), DeleteRangeResponse).deleted)

    def scan(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the pairs from `start` to `end`, in key order."""
        if start > end:
            return []
        found = self._call(RANGE, RangeRequest(key=start, range_end=range_end(end)), RangeResponse).kvs
        return [(pair.key, pair.value) for pair in found]
