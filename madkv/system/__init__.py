"""Access to the operating system that a node or command runs on.

Each module is a utility of its own. Start with `console`, which prints a command's output, and `os_errors`, which
explains failures. `local_addresses` and `ports` find the addresses that a node can use, `lookups` resolves host names
without blocking, and `processes` finds and stops nodes.
"""
