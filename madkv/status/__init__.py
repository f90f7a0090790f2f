"""Cluster status, for the operator commands and the status page.

`query` queries a single node, `survey` discovers and polls all nodes of a cluster, and `health` turns their responses
into problems, warnings and a table. `machines` reports which machines are down, and how to recover. Start with
`survey`.
"""
