"""Measures how throughput grows with the number of machines, each of which has a CPU quota."""
