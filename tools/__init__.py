"""Development tools that are not part of the installed package: the simulator, fuzzers, fault injection, benchmarks."""
