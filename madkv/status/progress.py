"""Describes the long walks over their data that replicas report. No I/O."""

from collections.abc import Iterator

from madkv.status.statuses import Statuses


def sums_lines(statuses: Statuses) -> Iterator[str]:
    """Yield a line for each replica that is computing its sums."""
    for node, status in statuses.items():
        if status and "sums_percent" in status:
            yield f"{node} is computing its sums after an upgrade ({status['sums_percent']}%)"


def split_lines(statuses: Statuses) -> Iterator[str]:
    """Yield a line for each verification and purge. The managers report a split's copy."""
    for node, status in statuses.items():
        if status and "split_verified_percent" in status:
            yield f"{node.group} is verifying all its data before it splits ({status['split_verified_percent']}%)"
        if status and "split_purged_percent" in status:
            percent = status["split_purged_percent"]
            share = "" if percent is None else f" ({percent}%)"
            yield f"{node.group} is deleting the keys that its last split has moved{share}"
