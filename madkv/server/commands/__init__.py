"""The handlers of a server's commands. Each parses its request, and passes it to `reading` or `writing`."""
