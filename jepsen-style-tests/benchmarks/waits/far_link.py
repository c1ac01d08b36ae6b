"""A relay that stands for a link of 1 Gbit/s with a round trip of 20 ms. It needs no support from the kernel.

As a program, it relays each port that it is given from FAR_HOST to 127.0.0.1.
"""

import asyncio
import contextlib
import sys
import time
from functools import partial

FAR_HOST = "127.0.0.2"
ONE_WAY_SECONDS = 0.010
BYTES_PER_SECOND = 125e6
CHUNK_BYTES = 256 << 10
# What may be under way in one direction. It is more than the link holds.
MAX_QUEUED_CHUNKS = 256


async def pass_on(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_QUEUED_CHUNKS)

    async def send() -> None:
        free_at = 0.0
        while True:
            data = await source.read(CHUNK_BYTES)
            free_at = max(free_at, time.monotonic()) + len(data) / BYTES_PER_SECOND
            await under_way.put((free_at + ONE_WAY_SECONDS, data))
            if not data:
                return

    async def deliver() -> None:
        while True:
            arrival, data = await under_way.get()
            await asyncio.sleep(arrival - time.monotonic())
            if not data:
                sink.write_eof()
                return
            sink.write(data)
            await sink.drain()

    await asyncio.gather(send(), deliver())


async def relay(port: int, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(to_client):
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port, limit=CHUNK_BYTES)
        with contextlib.closing(to_server):
            await asyncio.gather(pass_on(from_client, to_server), pass_on(from_server, to_client))


async def serve(ports: list[int]) -> None:
    servers = [await asyncio.start_server(partial(relay, port), FAR_HOST, port, limit=CHUNK_BYTES) for port in ports]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(serve([int(port) for port in sys.argv[1:]]))
