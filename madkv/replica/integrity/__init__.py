"""How a running replica looks for damage: `scrub` reads its whole store, `verifier` checks the sums of its tables, and
`miss_check` samples the lookups that find no key.
"""
