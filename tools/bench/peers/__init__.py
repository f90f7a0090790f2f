"""The stores that MadKV is compared with: a launcher (`launch.py`) and a line client for each."""
