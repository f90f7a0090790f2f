"""The commands that decide who may use a store. See docs/operate/security.md.

Start with `rights`, which reads and changes the rights table. `access` has the commands for that table, and
`rights_file` their JSON. `invite` and `declare` admit programs, `prune` deletes revoked ones, and `new_ca` rotates
the CA.
"""
