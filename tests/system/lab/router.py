"""A TCP port forwarder that runs until killed: `python -m tests.system.lab.router ADDRESS PORT...`.

Connections to each PORT are forwarded to the same port on ADDRESS, and appear to come from this
host.
"""

import asyncio
import contextlib
import sys

CHUNK_BYTES = 65_536


def main() -> int:
    """Start forwarding and print `ready`."""
    target, *ports = sys.argv[1:]
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_forward_ports(target, [int(port) for port in ports]))
    return 0


async def _forward_ports(target: str, ports: list[int]) -> None:
    for port in ports:
        await asyncio.start_server(
            lambda *ends, at=port: _proxy_connection(ends, target, at),
            "0.0.0.0",  # noqa: S104 (inside the lab)
            port,
        )
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    await asyncio.Event().wait()


async def _proxy_connection(
    caller: tuple[asyncio.StreamReader, asyncio.StreamWriter], target: str, port: int
) -> None:
    try:
        inner = await asyncio.open_connection(target, port)
    except OSError:
        caller[1].close()
        return
    await asyncio.gather(_copy_stream(caller[0], inner[1]), _copy_stream(inner[0], caller[1]))


async def _copy_stream(source: asyncio.StreamReader, into: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await source.read(CHUNK_BYTES):
            into.write(data)
            await into.drain()
    into.close()


if __name__ == "__main__":
    sys.exit(main())
