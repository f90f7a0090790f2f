"""`madkv backup` and `madkv restore`.

Start with `backup_file`, the format; `backup_stream` carries it through pipes. `backup` writes what `consistent_read`
returns, as of the `moment` that all partitions share. `restore` loads it with `bulk_write`, after `layout` has created
the partitions and `capacity` has checked that they fit.
"""
