"""Line client for Redis on redis-py, with the hiredis C parser that redis-py recommends.

Pairs are plain Redis strings, which are unordered and cannot be range-scanned. With the address `HOST:PORT/ordered`,
the client also maintains a sorted set of keys, updated in the same transaction as each pair. SCAN reads both atomically
in one script.
"""

import sys
from typing import Any

import redis

from madkv.errors import InvalidArgument
from madkv.model.addresses import parse_address
from tools.bench.peers.serving import serve

ORDERED = "/ordered"
INDEX = b"\0madkv-keys"
SCAN = """
local keys = redis.call('ZRANGE', KEYS[1], '[' .. ARGV[1], '[' .. ARGV[2], 'BYLEX')
local found = {}
for first = 1, #keys, 1000 do
    local last = math.min(first + 999, #keys)
    for at, value in ipairs(redis.call('MGET', unpack(keys, first, last))) do
        found[#found + 1] = keys[first + at - 1]
        found[#found + 1] = value
    end
end
return found
"""


class RedisStore:
    """Maps line interface calls to Redis commands."""

    def __init__(self, address: str) -> None:
        address, _, ordered = address.partition("/")
        host, port = parse_address(address)
        self._redis: Any = redis.Redis(host=host, port=port)
        self._ordered = bool(ordered)
        self._scan = self._redis.register_script(SCAN)

    def put(self, key: bytes, value: bytes) -> bool:
        """Set the value and return whether the key existed."""
        return self.swap(key, value) is not None

    def swap(self, key: bytes, value: bytes) -> bytes | None:
        """Set the value and return the old one, using SET with GET."""
        if not self._ordered:
            return self._redis.set(key, value, get=True)
        both = self._redis.pipeline(transaction=True)
        both.set(key, value, get=True)
        both.zadd(INDEX, {key: 0})
        return both.execute()[0]

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None."""
        return self._redis.get(key)

    def delete(self, key: bytes) -> bool:
        """Delete the key and return whether it existed."""
        if not self._ordered:
            return bool(self._redis.delete(key))
        both = self._redis.pipeline(transaction=True)
        both.delete(key)
        both.zrem(INDEX, key)
        return bool(both.execute()[0])

    def scan(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the pairs from `start` to `end`, in key order."""
        if not self._ordered:
            raise InvalidArgument(f"SCAN needs a key index; connect to HOST:PORT{ORDERED}")
        found = self._scan(keys=[INDEX], args=[start, end])
        return list(zip(found[::2], found[1::2], strict=True))


if __name__ == "__main__":
    sys.exit(serve("tools.bench.peers.redis_line", RedisStore, (redis.RedisError,)))
