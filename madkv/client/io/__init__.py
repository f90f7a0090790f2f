"""The clients' I/O: sockets, TLS and event loops.

For the blocking client, start with fast_path.py, which falls back on event_loop.py; pool.py and background.py share
them among threads. aio_connection.py serves the asyncio client; the Twisted client uses `madkv.rpc`.
"""
