"""Every recipe and every documented command works with only the packages that it declares.

`catalog.py` enumerates them. `test_dependencies.py` checks their imports statically, in every `./justw test`.
`test_fresh_clone.py` runs them in real installations, on CI, with the arguments in `invocations.py`.
"""
