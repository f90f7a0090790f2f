"""The clients' I/O: sockets, TLS and event loops.

The line client and the blocking client share fast_path.py, which falls back to event_loop.py. aio_connection.py serves
the asyncio client, and the Twisted client uses `madkv.rpc`.
"""
