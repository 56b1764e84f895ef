"""Messages with which a member sends the primary signed evidence of revocations it has lost."""

from typing import Annotated

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body, Reply, Request
from broker.wire.hosts.roster import AuthenticatedPeer

PROOF_BYTES_MAX = 786_432
"""The largest proof that fits in a message to the broker: a CRL of about 20,000 serials."""
ProofBytes = Annotated[bytes, Meta(max_length=PROOF_BYTES_MAX)]


class RevocationProof(Body, frozen=True):
    """Body of POST /v1/revocations: a signed trust bundle (msgpack) or a CRL (DER) of this CA."""

    bundle: ProofBytes = b""
    crl: ProofBytes = b""


class ReportRevocations(Request, frozen=True, tag="report-revocations"):
    """A member reports revocations that the primary's bundle or CRL no longer lists."""

    peer: AuthenticatedPeer
    proof: RevocationProof


class RevocationsAdopted(Reply, frozen=True, tag="revocations-adopted"):
    """The version of the trust bundle that accounts for every revocation in a report."""

    term: ids.Term
    bundle_sequence: ids.Sequence


class MarkRevocationsReported(Request, frozen=True, tag="note-revocations-reported"):
    """Pass the broker the primary's reply to a report of revocations."""

    proof: RevocationProof
    answer: RevocationsAdopted
