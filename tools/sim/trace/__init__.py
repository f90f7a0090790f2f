"""Traces of simulated runs: a passive recorder, and renderers for text and HTML.

Start with `events.py` (the data) and `recorder.py`; `output.py` is the entry point for commands.
"""
