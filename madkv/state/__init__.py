"""The deterministic state machine of a partition. No I/O.

Start with `state_machine`, which applies the `operations` in the log. `sessions` deduplicates retries, `executor` runs
transactions, `leases` implements leases, `expiry` TTLs, and `prepared` holds the state of two-phase commit. Readers get
the pairs through `visible`.

Once a group has been fenced or has ingested records in a split, its sessions table has the row `j`. It means that
clients may route to the group by an older map.
"""
