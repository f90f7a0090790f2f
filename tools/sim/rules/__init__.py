"""Rules that random seeds assert directly, at the moment when a replica could break them.

Most broken rules do harm only if further faults follow, which a seed may never inject. These checks therefore keep
their own records of what each replica has been told and has stored, and do not ask the product's functions. Scenes and
the laboratory run without them, so that they can show the harm.

`rule.py` lists the rules. `referee.py` checks those of Raft, and `driver.py` those of `Replica` and its state machine.
"""
