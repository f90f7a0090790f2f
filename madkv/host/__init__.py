"""Access to the operating system that a node or command runs on.

`local_addresses` and `ports` find the addresses that a node can use, and `processes` finds and stops nodes.
`small_files` reads files in bounded memory. `console` prints a command's output, and `os_errors` explains failures.
`init_process` makes process 1 obey signals. `lookups` resolves host names without blocking.
"""
