"""The course project's testcases (`testcase`), fuzzer (`fuzz`) and YCSB download (`ycsb`)."""
