"""The runtime of servers and managers."""
