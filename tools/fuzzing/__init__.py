"""Fuzz targets for every decoder and port, their corpora, and the runner. Start with `targets` and `run`.

A target builds structured input from the fuzzer's bytes and feeds it to production code; any exception is a bug. Every
target checks the same contract: malformed input raises a declared error or closes its own connection, with no other
effect, and accepted input is unambiguous.
"""
