"""`madkv start`: one machine of a store, with a manager and a server in a single process.

Start with `start`. `join` and `enrol` add a machine to a running store, `enrol_service` and `certificate_renewal`
maintain its certificates, and `force_new_cluster` recovers from the loss of a majority.
"""
