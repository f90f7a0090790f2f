"""The driver of `./justw test`: lint, type checks, pytest, trial and coverage.

Start with `check` in `__main__.py`, which lists the steps of each mode. The tests themselves are in `tests/`, where
`needs.py` lists the programs and privileges that they require. The CI script is `.ci/run`.
"""
