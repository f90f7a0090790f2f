"""Simulations of whole `madkv start` machines, with their directories and their operator.

Start with `simulation`, which runs `hosts` on the disks of `storage`, and finds lost writes with `ledger`. `spread` and
`playbook` add splits and moves, and `zones` adds zones; `damage` and `replacement` add damaged disks.
The `*_checks` have their invariants.
"""
