"""The linearizability checker."""
