"""A watch that keeps a copy of its range, and yields only the differences. No I/O; shared by all clients.

A server could not name a key's previous value after a gap. The copy can, also after a start marker.
"""

from collections.abc import Mapping
from typing import Any

from madkv.client.coordination.changes import Change, Diff, new_change
from madkv.client.coordination.watched_range import BatchedChanges, WatchedRange
from madkv.errors import InvalidArgument
from madkv.model.arguments import check_pairs
from madkv.wire.versions import ABSENT

Known = Mapping[Any, bytes | str] | None


class Diffs(BatchedChanges):
    """The state of `watch.diffs()`."""

    def __init__(self, watched: WatchedRange[Any], known: Known) -> None:
        """Raises InvalidArgument."""
        if watched.after is not None:
            raise InvalidArgument("diffs() takes no position: give it the pairs that you have, as `known`")
        super().__init__(*watched.bounds, versions=True, merges=True)
        self._known = check_pairs(known or {})
        if outside := [key for key in self._known if not self.covers(key)]:
            raise InvalidArgument(f"`known` has a key outside the watched range: {outside[0][:40]!r}")

    def _discard_buffer(self) -> None:
        """Keep the buffered items: the copy already reflects them."""

    def _report(self, changes: list[Change]) -> None:
        is_gap = False
        if changes[0].is_start:
            is_gap, listed = bool(self._known), {change.key: change for change in changes[1:]}
            facts = ABSENT, ABSENT, True, changes[0]._facts[3]
            gone = [new_change(Change, key, None, facts) for key in sorted(self._known) if key not in listed]
            changes = [*gone, *changes[1:]]
        for change in changes:
            assert change.key is not None
            previous = self._known.pop(change.key, None)
            if change.value is not None:
                self._known[change.key] = change.value
            if change.value != previous:
                number, version, is_merged, locate = change._facts
                facts = number, version, is_gap or is_merged, locate
                diff = new_change(Diff, change.key, change.value, facts)
                diff.previous = previous
                self.changes.append(diff)  # type: ignore[arg-type]
