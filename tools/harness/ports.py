"""Finds consecutive ports, for a machine whose partitions each have one."""

from madkv.system.ports import PORT_MIN, candidates, claim


def free_port_range(count: int) -> int:
    """Return the first of `count` consecutive ports, all of which are free as for `free_ports`. Raises OSError."""
    allowed = candidates()
    for first in allowed:
        ports = range(first, first + count)
        if ports[-1] < PORT_MIN + len(allowed) and all(map(claim, ports)):
            return first
    raise OSError(f"there are no {count} consecutive free ports")
