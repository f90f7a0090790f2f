"""The clients' I/O: sockets, TLS and event loops.

For the blocking client, start with fast_path.py, which falls back to event_loop.py. pool.py and background.py add
support for multiple threads. aio_connection.py serves the asyncio client, and the Twisted client uses `madkv.rpc`.
"""
