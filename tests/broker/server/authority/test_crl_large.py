"""A CRL that is too large for one message is transferred in chunks."""

import asyncio

import pytest

from broker.common.errors import MalformedMessageError
from broker.server.authority.signing import crl
from broker.server.rules.pki.crl import verify_crl
from broker.wire.base import Reply, Request
from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CRLChunk,
    CRLInstalled,
    GetCACertificatesAndCRLs,
    GetCRLChunk,
    InstallCRL,
)
from broker.wire.ids import Service
from tests.support.mesh.failover_helpers import MakeMesh
from tests.support.mesh.in_process_mesh import InProcessMesh
from workers.roster_sync.crl import PART_BYTES
from workers.shared.certificates.crl_assembly import CRLAssembler
from workers.shared.certificates.pem import encode_crl_pem
from workers.shared.httpserver.trust_cache import CACertificateAndCRLCache

SERIALS = 60_000


@pytest.fixture
def large_crl_mesh(make_mesh: MakeMesh, monkeypatch: pytest.MonkeyPatch) -> InProcessMesh:
    """A mesh with primary atlas, member birch, and `SERIALS` revoked certificates."""
    mesh = make_mesh("birch")
    revoked = [(f"{2**127 + number:032x}", 1_700_000_000) for number in range(SERIALS)]
    monkeypatch.setattr(crl, "_list_crl_entries", lambda *_: revoked)
    mesh.run(2_000)
    return mesh


def fetch_trust_with_chunked_crl(mesh: InProcessMesh, host: str) -> CACertificatesAndCRLsReply:
    """Fetch a node's trust material, reassembling the CRL from chunks as the workers do."""
    node = mesh[host]
    assembler = CRLAssembler(
        node.ask(Service.ROSTER_SYNC, GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
    )
    while (request := assembler.next_chunk_request) is not None:
        assembler.add_chunk(node.ask(Service.ROSTER_SYNC, request, CRLChunk))
    return assembler.build_reply_with_reassembled_crls()


@pytest.mark.long
def test_large_crl_is_transferred_in_chunks_and_survives_restart(
    large_crl_mesh: InProcessMesh,
) -> None:
    primary_trust = fetch_trust_with_chunked_crl(large_crl_mesh, "atlas")
    verified = verify_crl(primary_trust.crl, primary_trust.issuing, None)
    assert verified is not None
    assert len(primary_trust.crl) > 2 * PART_BYTES
    text = (encode_crl_pem(primary_trust.crl) + encode_crl_pem(primary_trust.root_crl)).encode()
    *first, last = range(0, len(text), PART_BYTES)
    for after in (*first, first[-1]):  # repeat a chunk, as after a lost reply
        request = InstallCRL(text[after : after + PART_BYTES], "atlas", after, more=True)
        assert not large_crl_mesh["birch"].ask(Service.ROSTER_SYNC, request, CRLInstalled).changed
    request = InstallCRL(text[last:], "atlas", last)
    assert large_crl_mesh["birch"].ask(Service.ROSTER_SYNC, request, CRLInstalled).changed
    large_crl_mesh["birch"].restart()
    assert fetch_trust_with_chunked_crl(large_crl_mesh, "birch").crl == primary_trust.crl


def test_out_of_order_crl_chunk_is_rejected(large_crl_mesh: InProcessMesh) -> None:
    with pytest.raises(MalformedMessageError, match="out of order"):
        large_crl_mesh["birch"].ask(Service.ROSTER_SYNC, InstallCRL(b"x", "atlas", 5), CRLInstalled)


@pytest.mark.long
def test_trust_reader_fetches_chunks_of_unchanged_crl_only_once(
    large_crl_mesh: InProcessMesh,
) -> None:
    asked: list[type[Request]] = []

    class RecordingBrokerClient:
        """A fake broker client that records the type of each request."""

        async def ask[R: Reply](self, request: Request, kind: type[R]) -> R:
            asked.append(type(request))
            return large_crl_mesh["atlas"].ask(Service.GATEWAY, request, kind)

    reader = CACertificateAndCRLCache()
    first, second = (asyncio.run(reader.read(RecordingBrokerClient())) for _ in range(2))  # type: ignore[arg-type]  # no meter
    assert first == second == fetch_trust_with_chunked_crl(large_crl_mesh, "atlas")
    assert (asked.count(GetCACertificatesAndCRLs), asked.count(GetCRLChunk)) == (2, 3)


def test_crl_pem_encodes_large_crl_in_full_lines() -> None:
    text = encode_crl_pem(bytes(4_000_000))
    assert {len(line) for line in text.splitlines()[1:-2]} == {64}
