"""Fault-injection tests: real clusters under client load, with every response checked for linearizability.

Start with `case`, which runs a case through to its verdict, and `nemesis`, which injects the faults. Each case has its
own module, such as `killall`.
"""
