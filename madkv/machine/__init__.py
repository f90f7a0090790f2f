"""`madkv start`: one machine of a store, with a manager and a server for each partition.

Start with `startup`. It locks and reads the `data_directory`, queries the peers, lets `decision` choose an action, and
starts a `machine`. `start` and `command_line` implement the command itself. `options` is its configuration.
`certificates` has the machine's own CA, and `force_new_cluster` recovers from the loss of a majority. With
`--partitions`, each server runs in a `child` process, which `children` supervises through a `pipe`.
"""
