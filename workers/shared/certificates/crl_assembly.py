"""Reassembles CRLs that are too large for one broker reply."""

from msgspec.structs import replace

from broker.common.errors import MalformedMessageError
from broker.wire.codec import decode_untagged_struct
from broker.wire.hosts import enrollment


class CRLAssembler:
    """Collects the CRL chunks missing from a `CACertificatesAndCRLsReply`.

    The caller sends the requests.
    """

    def __init__(self, trust: enrollment.CACertificatesAndCRLsReply) -> None:
        self._trust = trust
        self._data = b""

    @property
    def next_chunk_request(self) -> enrollment.GetCRLChunk | None:
        """The request for the next chunk, or None if all chunks have arrived."""
        if len(self._data) >= self._trust.left_out:
            return None
        return enrollment.GetCRLChunk(self._trust.crl_number, len(self._data))

    def add_chunk(self, part: enrollment.CRLChunk) -> None:
        """Append a chunk.

        Raises:
            MalformedMessageError: The chunk is empty, which would cause an endless loop.
        """
        if not part.octets:
            raise MalformedMessageError("the CRL data is truncated")
        self._data += part.octets

    def build_reply_with_reassembled_crls(self) -> enrollment.CACertificatesAndCRLsReply:
        if not self._trust.left_out:
            return self._trust
        lists = decode_untagged_struct(self._data, enrollment.CRLSet, enrollment.CRLS_BYTES_MAX)
        return replace(self._trust, crl=lists.crl, other_lists=lists.others, left_out=0)
