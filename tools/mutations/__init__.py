"""Mutation testing: known bugs that are injected into a copy of the code, and that some check must catch.

Start with `catalogue.py`; the mutations are in `lists/`. `replay.py` and `tour.py` trace their effects for students.
"""
