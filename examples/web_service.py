"""A web service with several processes. They share a counter, follow a configuration, and elect a leader.

Run `python examples/web_service.py 8001`, and then the same with other ports. To change the greeting of all processes,
enter `put web/conf/greeting Welcome` in `madkv shell`.
"""

import asyncio
import contextlib
import sys

from madkv import AsyncClient

port = int(sys.argv[1])


async def lead(lock):
    """Do the work that only one process may do. It is cancelled if another becomes the leader."""
    while True:
        print(f"{port} leads, with token {lock.token}", flush=True)
        await asyncio.sleep(5)


async def main():
    async with AsyncClient("127.0.0.1:3777") as store, store.live_copy(prefix=b"web/conf/") as config:

        async def answer(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            visits = await store.add(b"web/visits")
            _, leader = await store.lock_holder(b"web/leader") or (0, b"not elected yet")
            greeting = config.pairs.get(b"web/conf/greeting", b"Hello").decode()
            text = f"{greeting}, visitor {visits}. The leader is {leader.decode()}.\n"
            writer.write(f"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n{text}".encode())
            await writer.drain()
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", port):
            await store.lead(b"web/leader", lead, value=b"%d" % port)


with contextlib.suppress(KeyboardInterrupt):  # Ctrl-C
    asyncio.run(main())
