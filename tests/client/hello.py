"""What a fake node puts into its response to Hello."""

from madkv.levels import FLOOR
from madkv.wire import codec

CURRENT_VERSION = codec.integer(b"version", codec.PROTOCOL_VERSION) + codec.integer(b"floor", FLOOR)
"""The fields by which a client knows a node of its own version."""
