"""Routing, sessions and retries, shared by all clients. No I/O: a `Driver` supplies the event loop.

Start with inflight.py, where calls enter. router.py picks the replica, retry.py is the retry policy, and groups.py runs
the retry loop. write_queue.py batches writes, writer.py delivers them, and session.py makes their retries idempotent.
detours.py finds nodes behind published ports.
"""
