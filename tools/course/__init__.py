"""The testcases and the fuzzer of the course project."""
