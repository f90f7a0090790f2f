"""Adds network delay to all connections that this process opens, by routing them through relays on loopback."""

import asyncio
import socket
import threading
from contextlib import suppress
from functools import cache, partial
from typing import Any

LOOPBACK = "127.0.0.1"


def delay_connections(seconds: float) -> None:
    """Delay traffic by `seconds` in each direction on all blocking connections opened from now on."""
    loop, resolve = asyncio.new_event_loop(), socket.getaddrinfo
    threading.Thread(target=loop.run_forever, daemon=True).start()

    @cache
    def relay_port(host: str, port: int) -> int:
        listening = asyncio.start_server(partial(_relay, host, port, seconds), LOOPBACK, 0)
        return int(asyncio.run_coroutine_threadsafe(listening, loop).result().sockets[0].getsockname()[1])

    def resolve_to_relay(host: Any, port: Any, *arguments: Any, **options: Any) -> Any:
        address = resolve(host, port, socket.AF_INET)[0][4]
        return resolve(LOOPBACK, relay_port(*address), *arguments, **options)

    socket.getaddrinfo = resolve_to_relay


async def _relay(
    host: str, port: int, seconds: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    try:
        server_reader, server_writer = await asyncio.open_connection(host, port)
    except OSError:
        writer.close()
        return
    await asyncio.gather(_forward(reader, server_writer, seconds), _forward(server_reader, writer, seconds))


async def _forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float) -> None:
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            loop.call_later(seconds, writer.write, data)
    loop.call_later(seconds, writer.close)
