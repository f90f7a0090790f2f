"""The reasons for which a node holds calls back, and how often each has done so in this process.

docs/internals/architecture.md#overload describes them. `/metrics` exports the counts as `madkv_throttled_total`.
"""

from collections import Counter
from typing import Literal

Reason = Literal[
    "connections",
    "buffers",
    "long_message",
    "handshakes",
    "time_slice",
    "reactor",
    "unread_responses",
    "in_flight",
    "flood",
    "large_request",
    "uncommitted",
    "flush",
    "cold_follower",
    "lagging_follower",
    "full_disk",
    "long_job",
]

throttled: Counter[Reason] = Counter()
"""The nodes of a process share these counts, as they share its reactor and its port. No decision depends on them."""
