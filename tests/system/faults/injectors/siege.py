"""Misbehaving TLS clients for denial-of-service tests against a local node.

They run in a separate process so that they do not slow down the test itself. They connect from
addresses in 127.0.0.0/8, verify no certificates, and report how their connections end.

`python -m tests.system.faults.injectors.siege SPECS` runs until its standard input closes, and
prints each outcome when it first occurs.
"""

import asyncio
import contextlib
import os
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import msgspec

DRIP_S = 0.5
AGAIN_S = 0.05
DEEP = b"[" * 60_000
HEAD = b"Host: a\r\n"
POST = b"POST /v1/join HTTP/1.1\r\n" + HEAD
CLIENT_HELLO_HEAD = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"


@dataclass(frozen=True)
class TLSAttackTarget:
    """A TLS port to attack, and the client context to use."""

    port: int
    context: ssl.SSLContext
    host: str = "127.0.0.1"


Pipe = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Attack = Callable[[TLSAttackTarget, str], Awaitable[bytes]]


async def connect_without_tls(target: TLSAttackTarget, source: str) -> Pipe:
    """Connect without TLS."""
    return await asyncio.open_connection(target.host, target.port, local_addr=(source, 0))


async def connect_tls(target: TLSAttackTarget, source: str) -> Pipe:
    """Connect and complete the TLS handshake."""
    return await asyncio.open_connection(
        target.host,
        target.port,
        local_addr=(source, 0),
        ssl=target.context,
        server_hostname="",
        ssl_shutdown_timeout=1,
    )


async def read_and_abort(pipe: Pipe) -> bytes:
    """Wait for the server to respond or close, then abort the connection."""
    reader, writer = pipe
    try:
        with contextlib.suppress(OSError):
            return await reader.read(65_536)
        return b""
    finally:
        writer.transport.abort()


async def send_slowly(pipe: Pipe, first: bytes, drop: bytes) -> bytes:
    """Send the bytes `first`, then repeat the bytes `drop` until the server responds or closes."""
    reader, writer = pipe
    ended = asyncio.ensure_future(reader.read(65_536))
    try:
        writer.write(first)
        while not ended.done():
            writer.write(drop)
            await asyncio.wait([ended], timeout=DRIP_S)
        return ended.result()
    finally:
        ended.cancel()
        writer.transport.abort()


async def silence(target: TLSAttackTarget, source: str) -> bytes:
    """Connect and never send anything."""
    return await read_and_abort(await connect_without_tls(target, source))


async def dripped_hello(target: TLSAttackTarget, source: str) -> bytes:
    """Send a ClientHello one byte at a time."""
    return await send_slowly(await connect_without_tls(target, source), CLIENT_HELLO_HEAD, b"\0")


async def noise(target: TLSAttackTarget, source: str) -> bytes:
    """Send random bytes instead of TLS."""
    pipe = await connect_without_tls(target, source)
    pipe[1].write(os.urandom(4096))
    return await read_and_abort(pipe)


async def half_handshake(target: TLSAttackTarget, source: str) -> bytes:
    """Send a valid ClientHello and never finish the handshake."""
    into, out = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = target.context.wrap_bio(into, out)
    with contextlib.suppress(ssl.SSLWantReadError):
        session.do_handshake()
    pipe = await connect_without_tls(target, source)
    pipe[1].write(out.read())
    await pipe[0].read(65_536)
    return await read_and_abort(pipe)


async def old_tls(target: TLSAttackTarget, source: str) -> bytes:
    """Offer nothing newer than TLS 1.2."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return await read_and_abort(
        await connect_tls(TLSAttackTarget(target.port, context, target.host), source)
    )


async def slow_headers(target: TLSAttackTarget, source: str) -> bytes:
    """Send HTTP headers slowly and never finish them."""
    pipe = await connect_tls(target, source)
    return await send_slowly(pipe, b"GET /healthz HTTP/1.1\r\n", b"X-A: b\r\n")


async def slow_body(target: TLSAttackTarget, source: str) -> bytes:
    """Declare a large body and send it one byte at a time."""
    pipe = await connect_tls(target, source)
    return await send_slowly(pipe, POST + b"Content-Length: 60000\r\n\r\n", b" ")


async def endless_chunks(target: TLSAttackTarget, source: str) -> bytes:
    """Send a chunked body that never ends."""
    pipe = await connect_tls(target, source)
    first = POST + b"Transfer-Encoding: chunked\r\n\r\n"
    return await send_slowly(pipe, first, b"1000\r\n" + b"x" * 4096 + b"\r\n")


async def lying_length(target: TLSAttackTarget, source: str) -> bytes:
    """Send more body bytes than Content-Length declares."""
    pipe = await connect_tls(target, source)
    pipe[1].write(POST + b"Content-Length: 2\r\n\r\n{}" + b"x" * 5000)
    return await read_and_abort(pipe)


async def huge_headers(target: TLSAttackTarget, source: str) -> bytes:
    """Send a megabyte of headers."""
    pipe = await connect_tls(target, source)
    pipe[1].write(b"GET /healthz HTTP/1.1\r\n" + (b"X: " + b"y" * 4000 + b"\r\n") * 256)
    return await read_and_abort(pipe)


async def deep_body(target: TLSAttackTarget, source: str) -> bytes:
    """Send JSON that is nested sixty thousand deep."""
    pipe = await connect_tls(target, source)
    pipe[1].write(POST + b"Content-Length: %d\r\n\r\n" % len(DEEP) + DEEP)
    return await read_and_abort(pipe)


async def never_reading(target: TLSAttackTarget, source: str) -> bytes:
    """Pipeline requests without reading any response."""
    _reader, writer = await connect_tls(target, source)
    _reader._transport.pause_reading()  # type: ignore[attr-defined]  # asyncio has no public API for this
    try:
        for _ in range(200):
            writer.write((b"GET /v1/ca.pem HTTP/1.1\r\n" + HEAD + b"\r\n") * 20)
            await asyncio.wait_for(writer.drain(), 60)
        return b""
    finally:
        writer.transport.abort()


async def other_protocol(target: TLSAttackTarget, source: str) -> bytes:
    """Send the HTTP/2 preface although HTTP/2 was not negotiated."""
    pipe = await connect_tls(target, source)
    pipe[1].write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0" * 64)
    return await read_and_abort(pipe)


async def hammering(target: TLSAttackTarget, source: str) -> bytes:
    """Send requests back to back on one connection until throttled."""
    reader, writer = await connect_tls(target, source)
    seen = b""
    try:
        for _ in range(2000):
            writer.write(b"GET /v1/mesh HTTP/1.1\r\n" + HEAD + b"\r\n")
            seen = await reader.readuntil(b"\r\n\r\n")
            length = int(seen.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0])
            await reader.readexactly(length)
            if b" 429 " in seen[:20]:
                return seen
        return seen
    finally:
        writer.transport.abort()


async def come_and_go(target: TLSAttackTarget, source: str) -> bytes:
    """Complete the handshake and disconnect, which costs the server more than the client."""
    pipe = await connect_tls(target, source)
    pipe[1].transport.abort()
    return b""


PRE_HTTP_ATTACKS: tuple[Attack, ...] = (silence, dripped_hello, noise, half_handshake, old_tls)
"""Attacks below HTTP, which need no client certificate."""
HTTP_ATTACKS: tuple[Attack, ...] = (
    slow_headers,
    slow_body,
    endless_chunks,
    lying_length,
    huge_headers,
    deep_body,
    never_reading,
    other_protocol,
    hammering,
    come_and_go,
)
"""Attacks that complete the TLS handshake."""


class AttackSpec(msgspec.Struct, frozen=True):
    """The attacks to run against one port.

    The field `each` is the number of clients per attack and source address. `identity` is a
    directory with the client's `fullchain.pem` and `key.pem`; empty for none.
    """

    port: int
    attacks: tuple[str, ...]
    sources: tuple[str, ...]
    each: int = 1
    identity: str = ""


ATTACKS = {attack.__name__: attack for attack in (*PRE_HTTP_ATTACKS, *HTTP_ATTACKS)}
PRE_HTTP_ATTACK_NAMES = tuple(attack.__name__ for attack in PRE_HTTP_ATTACKS)
HTTP_ATTACK_NAMES = tuple(attack.__name__ for attack in HTTP_ATTACKS)


class AttackRunner:
    """A context manager that runs the attacks in a subprocess."""

    def __init__(self, *orders: AttackSpec) -> None:
        self._orders = msgspec.json.encode(orders).decode()

    def __enter__(self) -> Self:
        self._output = tempfile.NamedTemporaryFile()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.system.faults.injectors.siege", self._orders],
            stdin=subprocess.PIPE,
            stdout=self._output,
        )
        return self

    def __exit__(self, *_: object) -> None:
        with self._output, self._process:
            self._process.kill()

    def has_seen(self, *outcomes: str) -> bool:
        """Assert that each outcome, such as `slow_body 408`, has occurred."""
        missing = set(outcomes).difference(Path(self._output.name).read_text().splitlines())
        assert not missing, missing
        return True


async def repeat_attack(
    target: TLSAttackTarget, attack: Attack, source: str, seen: set[str]
) -> None:
    """Repeat an attack until canceled, printing each outcome that is new."""
    name = getattr(attack, "__name__", "attack")
    while True:
        try:
            answer = await attack(target, source)
        except OSError, EOFError, TimeoutError:  # ssl.SSLError is an OSError
            status = "refused"
        else:
            status = answer.split(b" ", 2)[1].decode() if answer[:5] == b"HTTP/" else "ended"
        if (outcome := f"{name} {status}\n") not in seen:
            seen.add(outcome)
            os.write(sys.stdout.fileno(), outcome.encode())
        await asyncio.sleep(AGAIN_S)


async def run_attacks(orders: Sequence[AttackSpec]) -> None:
    """Run the attacks until standard input closes."""
    seen: set[str] = set()
    work = [
        asyncio.ensure_future(repeat_attack(make_attack_target(order), ATTACKS[name], source, seen))
        for order in orders
        for source in order.sources
        for name in order.attacks
        for _ in range(order.each)
    ]
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.buffer.read)
    for task in work:
        task.cancel()


def make_attack_target(order: AttackSpec) -> TLSAttackTarget:
    """Return the target of an attack spec, with certificate verification disabled."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if order.identity:
        directory = Path(order.identity)
        context.load_cert_chain(directory / "fullchain.pem", directory / "key.pem")
    return TLSAttackTarget(order.port, context)


if __name__ == "__main__":
    orders = msgspec.json.decode(sys.argv[1].encode(), type=tuple[AttackSpec, ...])
    # Avoid `asyncio.run`, which would wait for graceful connection shutdowns.
    asyncio.new_event_loop().run_until_complete(run_attacks(orders))
    os._exit(0)
