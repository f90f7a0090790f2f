"""The Raft laboratory: a web page on which a user drives simulated replicas and injects faults.

Start with session.py: a session is a seed and a list of timed steps, which determine the whole run. lab.py replays one
on the simulator, over network.py. journal.py lists the events and marks the milestones, explain.py reports what blocks
progress, and view.py converts all of this to JSON, with which replayer.py answers the requests of page/. They arrive
through server.py, or in the static site through tools/site. scenarios.py defines the prepared scenarios, using
script.py.
"""
