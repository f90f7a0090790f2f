"""The split of a partition. On the source, `splitter` runs it, and `split_copy` tracks what is left to send. On the
target, `intake` receives the pairs.
"""
