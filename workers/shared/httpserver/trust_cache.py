"""Caches large CRLs in server processes, so that they are fetched again only when they change."""

from msgspec.structs import replace

from broker.wire.hosts.enrollment import (
    CACertificatesAndCRLsReply,
    CRLChunk,
    GetCACertificatesAndCRLs,
)
from workers.shared.certificates.crl_assembly import CRLAssembler
from workers.shared.httpserver.routes import BrokerRequester


class CACertificateAndCRLCache:
    """Gets the CA certificates and CRLs from the broker.

    Large CRLs are transferred once per CRL number.
    """

    def __init__(self) -> None:
        self._large: CACertificatesAndCRLsReply | None = None

    async def read(self, broker: BrokerRequester) -> CACertificatesAndCRLsReply:
        """Return the CA certificates and all CRLs. Raises like `BrokerRequester.ask`."""
        trust = await broker.ask(GetCACertificatesAndCRLs(), CACertificatesAndCRLsReply)
        if not trust.left_out:
            self._large = None
            return trust
        cached = self._large
        cache_key = (trust.issuing, trust.crl_number)
        if cached is None or (cached.issuing, cached.crl_number) != cache_key:
            assembler = CRLAssembler(trust)
            while (request := assembler.next_chunk_request) is not None:
                assembler.add_chunk(await broker.ask(request, CRLChunk))
            cached = self._large = assembler.build_reply_with_reassembled_crls()
        return replace(trust, crl=cached.crl, other_lists=cached.other_lists, left_out=0)
