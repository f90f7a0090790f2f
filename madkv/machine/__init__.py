"""`madkv start`: one machine of a store, with a manager and a server in a single process.

Start with `startup`. It locks and reads the `data_directory`, queries the peers, lets `decision` choose an action, and
starts a `machine`. `start` and `command_line` implement the command itself. `staged_certificates`, `enrol`,
`enrol_service` and `certificate_renewal` maintain the certificates, and `force_new_cluster` recovers from the loss of a
majority.
"""
