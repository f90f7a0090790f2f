"""`madkv start`: one machine of a store, with a manager and a server in a single process.

Start with `startup`: it locks and reads the `data_directory`, queries its peers, has `decision` decide, and starts a
`machine`. `start` and `command_line` are the command around it. `staged_certificates`, `enrol`, `enrol_service` and
`certificate_renewal` maintain the certificates, and `force_new_cluster` recovers from the loss of a majority.
"""
