"""Counts a connection's writes for Status, and logs the slow ones and the range deletes."""

import re
from collections import defaultdict

from madkv.errors import MadKVError
from madkv.server.handlers import Handlers
from madkv.server.permissions import shown_range
from madkv.server.write_request import WriteRequest
from madkv.state.operations import Outcome
from madkv.wire.transactions import decode_deleted, decode_range_delete
from madkv.wire.writes import DELETE_RANGE, GRANT, KEY, KINDS, RENEW, Writes, kind_of


class WriteCounts(Handlers):
    """What one connection's writes leave in the counters and the log."""

    def add(self, writes: Writes, outcomes: list[Outcome], seconds: float) -> None:
        """Add writes to the counters that Status reports, and log range deletes."""
        first = KINDS[kind_of(writes.writes[0])]
        if len(outcomes) == 1 and first.scope == KEY and not isinstance(outcomes[0], MadKVError):
            self._service.times[first.name].add(seconds)
            self._meter.wrote(writes.writes, outcomes, 1)
            return
        counts: defaultdict[int, int] = defaultdict(int)
        for write, outcome in zip(writes.writes, outcomes, strict=True):
            if isinstance(outcome, MadKVError):
                self._service.errors[type(outcome).__name__] += 1
            else:
                counts[kind_of(write)] += 1
        for kind, count in counts.items():
            self._service.times[KINDS[kind].name].add(seconds, count)
        self._meter.wrote(writes.writes, outcomes, sum(counts.values()))
        if RENEW in counts or GRANT in counts:
            self._meter.note_renewals(writes.writes, outcomes)
        if DELETE_RANGE in counts:
            for (kind, _, start, value), outcome in zip(writes.writes, outcomes, strict=True):
                if kind != DELETE_RANGE or not isinstance(outcome, bytes):
                    continue
                deleted, _ = decode_deleted(outcome)
                if deleted:  # A delete that found nothing must not use up the throttle, and so hide one that did.
                    _, before = decode_range_delete(value)
                    self._log_range_delete(start, before)

    def report_slow(self, request: WriteRequest) -> None:
        """Log a request that has taken long."""
        kinds = "+".join(KINDS[kind].name for kind in dict.fromkeys(map(kind_of, request.writes.writes)))
        self._service.slow_calls.report(kinds, self._meter.caller, request.began, request.detours, is_write=True)

    def _log_range_delete(self, start: bytes, before: bytes | None) -> None:
        who = self._authoriser.client_name()
        peer = self._connection.peer
        host, _, _ = peer.rpartition(":")
        program = who or host  # Without TLS, programs differ only by their hosts.
        # Clearing a cache is routine. It is still logged, because a cache may hold sessions.
        log = self._service.cache_clears if _is_cache_clear(start, before) else self._service.range_deletes
        log.emit(f"{who or 'a client'} at {peer} deleted {shown_range(start, before)}", program)


def _is_cache_clear(start: bytes, before: bytes | None) -> bool:
    """Return whether a range lies within one Django cache, or one storage of rate limits."""
    cache = re.match(rb"(django|limits)/[^/]*(?=/)", start)  # Only a delete's first batch starts at the prefix itself.
    return cache is not None and before is not None and before <= cache[0] + b"0"  # "0" is the byte after "/"
