"""The reasons for which a node holds calls back, and how often each has done so in this process.

docs/reference/limits.md#backpressure has the numbers. `/metrics` exports the counts as `madkv_throttled_total`.
"""

from collections import Counter
from typing import Literal

Reason = Literal[
    "connections",  # The port is full: evict an idle connection, or refuse.
    "buffers",  # Connections buffer too many bytes: close the most stalled.
    "long_message",  # Many messages are partial: read them at a fixed rate.
    "handshakes",  # A client has waited long in the accept queue: shed its handshake.
    "time_slice",  # One connection has used its time: let the others run.
    "reactor",  # An iteration is long: run timers, and prefer peers, then long jobs.
    "unread_responses",  # A client does not read: pause it, and park its reads.
    "in_flight",  # Too many requests are unanswered: pause the connection, or respond with Busy.
    "flood",  # Timers are late, and many requests are pipelined: pause those connections.
    "large_request",  # Small requests are in flight: run large ones singly.
    "uncommitted",  # Too many bytes are uncommitted: respond with Busy.
    "flush",  # Too many changes are unflushed, or timers are late during a flush: stop applying.
    "cold_follower",  # Entries are unapplied, and the cache is cold: acknowledge later.
    "lagging_follower",  # Entries are unapplied: apply more before reading more.
    "full_disk",  # Little space is spare: make batches smaller, or respond with Busy.
    "long_job",  # A split's or a learner's backlog shrinks too slowly: defer writes, in turns.
]

throttled: Counter[Reason] = Counter()
"""The nodes of a process share these counts, as they share its reactor and its port. No decision depends on them."""
