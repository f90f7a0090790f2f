"""`madkv start`."""
