"""The laboratory: a page on which people drive simulated replicas and cause the faults themselves."""
