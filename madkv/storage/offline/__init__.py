"""Work on the files of a stopped node: `check` examines them, `compaction` shrinks the data file, and `salvaged` reads
what is left of a damaged one.
"""
