"""`madkv cluster`: a trial cluster on this machine, with one process per node.

Start with `commands`. `cluster` starts, stops and inspects the processes; the tools and tests use it too.
"""
