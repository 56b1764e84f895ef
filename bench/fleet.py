"""Benchmark a real primary and standby under the heartbeats of 2,000 members, with a handover."""

import asyncio
import contextlib
import resource
import ssl
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.loopback_nodes import (
    PORTS,
    BenchNode,
    hand_over,
    running_primary_and_member,
)
from bench.process_usage import live_processes_cpu_time_s, read_memory_mb
from bench.report import BenchmarkResult, summarize_samples
from broker.common.clock import wall_clock_s
from broker.server.engine.peers.presence import scale_heartbeat_interval_ms
from broker.wire.hosts.roster import HeartbeatAnswer, HeartbeatBody
from broker.wire.node import Membership
from tests.support.workers.fake_members import FakeMemberState

MEMBERS = 2_000
TIMEOUT_S = 5.0
"""The time after which a real member gives up."""
INTERVAL_S = scale_heartbeat_interval_ms(10_000, MEMBERS) / 1000
"""The members start evenly over one heartbeat interval, and each sample lasts one."""
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class SimulatedMember:
    """Sends heartbeats to every key holder from its own address, over one connection to each.

    Like a real member, it keeps the interval that it is told, relays the signed statements that it
    hears, and fetches each new bundle from the primary, over a second connection.
    """

    def __init__(self, mesh: Membership, state: FakeMemberState, number: int) -> None:
        self._source = f"127.1.{number // 250}.{number % 250 + 1}"
        self._offset_s = number / MEMBERS * INTERVAL_S
        self._context = ssl.create_default_context(cadata=mesh.root_pem)
        self._context.check_hostname = False  # loopback addresses are not in the certificates
        with tempfile.NamedTemporaryFile() as pair:
            Path(pair.name).write_bytes(state.chain + state.key)
            self._context.load_cert_chain(pair.name)
        self._beat = HeartbeatBody(mesh.pin, state.serial, "served", wall_clock_s(), 0, 1)
        self._streams: dict[str, Stream] = {}
        self.interval_s = INTERVAL_S

    async def run(self, addresses: Sequence[str], outcomes: Counter[str]) -> None:
        """Send heartbeats until canceled, and count their outcomes."""
        due = time.perf_counter() + self._offset_s
        try:
            while True:
                await asyncio.sleep(due - time.perf_counter())
                for address in addresses:
                    outcomes[await self._try_heartbeat(address)] += 1
                due += self.interval_s
        finally:
            for _, writer in self._streams.values():
                writer.transport.abort()

    async def _try_heartbeat(self, address: str) -> str:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if address not in self._streams:
                    self._streams[address] = await self._connect(address)
                await self._send_heartbeat(address)
        except (OSError, EOFError, ValueError) as error:
            if stream := self._streams.pop(address, None):
                stream[1].transport.abort()
            return f"{type(error).__name__} {error}"[:120]
        return "ok"

    async def _send_heartbeat(self, address: str) -> None:
        beat = msgspec.structs.replace(self._beat, clock=wall_clock_s())
        body = msgspec.json.encode(beat)
        data = await _request(self._streams[address], "POST /v1/heartbeat", body)
        answer = msgspec.json.decode(data, type=HeartbeatAnswer)
        self.interval_s = answer.next_beat_ms / 1000
        known = (beat.term, beat.bundle_sequence)
        offered = (answer.term, answer.bundle_sequence)
        is_primary = answer.primary is not None and address in answer.primary.addresses
        if is_primary and offered > known:
            stream = await self._connect(address)
            with contextlib.closing(stream[1]):
                await _request(stream, f"GET /v1/bundle?after={known[1]}&term={known[0]}")
            known = offered
        term, sequence = known
        self._beat = msgspec.structs.replace(
            beat, term=term, bundle_term=term, bundle_sequence=sequence, gossip=answer.gossip
        )

    async def _connect(self, address: str) -> Stream:
        return await asyncio.open_connection(
            address,
            int(PORTS[1]),
            ssl=self._context,
            local_addr=(self._source, 0),
        )


async def _request(stream: Stream, line: str, body: bytes = b"") -> bytes:
    reader, writer = stream
    head = f"{line} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    response = (await reader.readuntil(b"\r\n\r\n")).lower()
    length = response.partition(b"content-length:")[2].split()[:1] or [b"0"]
    data = await reader.readexactly(int(length[0]))
    if not response.startswith((b"http/1.1 20", b"http/1.1 304")):
        raise ValueError(f"{response[9:12].decode()} {data.decode(errors='replace')}")
    return data


def measure() -> list[BenchmarkResult]:
    """Measure the primary before and after a handover, and count the heartbeats that failed."""
    with running_primary_and_member() as (atlas, birch):
        return asyncio.run(_run_through_handover(_enroll(atlas, birch), atlas, birch))


def _enroll(primary: BenchNode, standby: BenchNode) -> list[SimulatedMember]:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65_536), hard))
    mesh = msgspec.json.decode(primary.paths.membership.read_bytes(), type=Membership)
    states = primary.enroll_stand_in_members(MEMBERS)
    primary.certmesh("standby", "nominate", standby.name, "--wait", "120s")
    return [SimulatedMember(mesh, state, number) for number, state in enumerate(states)]


async def _run_through_handover(
    members: Sequence[SimulatedMember], atlas: BenchNode, birch: BenchNode
) -> list[BenchmarkResult]:
    outcomes: Counter[str] = Counter()
    addresses = (atlas.address, birch.address)
    tasks = [asyncio.create_task(member.run(addresses, outcomes)) for member in members]
    await asyncio.sleep(INTERVAL_S + TIMEOUT_S)
    before = await _sample_usage(atlas)
    during, _ = await asyncio.gather(
        _sample_usage(birch), asyncio.to_thread(hand_over, atlas, birch)
    )
    after = await _sample_usage(birch)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    percents, sizes_mb = zip(before, during, after, strict=True)
    answered = outcomes.pop("ok", 0)
    if answered < MEMBERS * len(addresses) * len(percents):
        raise RuntimeError(f"only {answered} heartbeats were answered: {outcomes.most_common(3)}")
    return [
        summarize_samples("fleet_failed_heartbeats", [outcomes.total()], "", at_most=0),
        summarize_samples("fleet_cpu", [before[0], after[0]], "%"),
        summarize_samples("fleet_handover_cpu", [during[0]], "%"),
        summarize_samples("fleet_memory", [max(sizes_mb)], "MB"),
    ]


async def _sample_usage(node: BenchNode) -> tuple[float, float]:
    """Return a node's share of one core in percent, and its memory in MB."""
    pid = node.read_supervisord_pid()
    before_s = live_processes_cpu_time_s(pid)
    await asyncio.sleep(INTERVAL_S)
    percent = (live_processes_cpu_time_s(pid) - before_s) / INTERVAL_S * 100
    return percent, read_memory_mb(pid)
