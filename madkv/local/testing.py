"""A compatibility alias for `madkv.pytest_plugin`. Existing editable installations use it as their entry point."""

from madkv.pytest_plugin import _madkv_server, madkv_address, madkv_session_address, madkv_store

__all__ = ["_madkv_server", "madkv_address", "madkv_session_address", "madkv_store"]
