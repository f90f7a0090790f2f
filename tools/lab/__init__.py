"""The Raft laboratory: a web page on which a user drives simulated replicas and injects faults.

Start with session.py: a session is a seed and a list of timed steps, and it determines the whole run. lab.py replays
one on the simulator, over network.py. journal.py lists the events and marks the milestones, explain.py says what
blocks progress, and view.py turns all that into JSON, which server.py serves to page/. scenarios.py has the
prepared scenarios, which it builds with script.py.
"""
