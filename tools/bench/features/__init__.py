"""`bench::features`: the CPU time of each feature, by interface and size, as a ratio to etcd's."""
