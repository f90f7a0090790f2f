"""Cluster status, for the operator commands and the status page.

`query` asks a single node, `survey` discovers and polls all nodes of a cluster, and `health` turns their responses into
problems, warnings and a table. `machines` adds which machines are down, and the way out. Start with `survey`.
"""
