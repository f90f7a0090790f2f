"""The clients' sockets and event loops."""
