"""The public clients: `blocking`, aio.py (asyncio), api.py (Twisted), and line.py (the line interface).

Start with blocking/client.py, whose docstrings are the API reference. `core` routes and retries calls without I/O, `io`
has the sockets and event loops, and `coordination` builds transactions, locks and watches on top.
"""
