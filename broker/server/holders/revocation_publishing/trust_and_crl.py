"""Handlers that serve the CA certificates and CRLs, and install CRLs fetched from the primary.

A CRL with tens of thousands of serials exceeds the message size limit, so large CRLs are sent
between a node's processes in parts.
"""

from contextlib import suppress

from msgspec.structs import replace

from broker.common import errors
from broker.common.units import UnixSeconds
from broker.server.authority.keys import rollover_phases
from broker.server.authority.signing import crl, trust
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.rules.pki.chain import (
    check_issued_by,
    is_newer_certificate,
    parse_der_certificate,
)
from broker.wire.codec import encode_untagged_struct
from broker.wire.hosts import enrollment as wire
from broker.wire.ids import Service

PART_BYTES = 900_000
"""Maximum CRL bytes per message, leaving room for the certificates."""
READERS = frozenset({Service.CONSOLE, Service.GATEWAY, Service.ROSTER_SYNC})


@handler(by=READERS)
def get_ca_certificates_and_crls(
    publishing: PublishingState,
    batch: Batch,
    caller: Caller,
    _request: wire.GetCACertificatesAndCRLs,
) -> wire.CACertificatesAndCRLsReply:
    """Return the root, the issuing certificate and the CRLs, omitting CRLs that are too large."""
    membership = publishing.node.membership
    if membership is None:
        raise errors.NoMeshError("this host belongs to no mesh")
    issuing = crl.get_issuing_certificate_der(publishing.authority)
    anchors = trust.read_from_membership(membership)
    root = anchors.pinned
    crls = crl.get_or_sign_crls(publishing.authority, batch, caller.now)
    next_root = next((other for other in anchors.others if is_newer_certificate(other, root)), b"")
    retiring = _find_retiring_issuing(publishing, anchors)
    if crls is None:
        return wire.CACertificatesAndCRLsReply(
            root, issuing, b"", 0, next_root=next_root, retiring_issuing=retiring
        )
    bundle = publishing.node.mesh_view.bundle
    omitted_bytes = 0
    if len(crls.crl) + sum(map(len, crls.others)) > PART_BYTES:
        omitted_bytes = len(_encode_crls(crls))
    return wire.CACertificatesAndCRLsReply(
        next_root=next_root,
        root=root,
        issuing=issuing,
        crl=b"" if omitted_bytes else crls.crl,
        crl_number=crls.number,
        root_crl=crls.root_crl,
        this_update=crls.this_update,
        next_update=UnixSeconds(crls.next_update),
        other_lists=() if omitted_bytes else crls.others,
        left_out=omitted_bytes,
        former_root_crls=bundle.former_root_crls if bundle is not None else (),
        retiring_issuing=retiring,
    )


def _find_retiring_issuing(
    publishing: PublishingState, anchors: rollover_phases.TrustAnchors
) -> bytes:
    for root in (other for other in anchors.others if is_newer_certificate(anchors.pinned, other)):
        for issuing in trust.list_trusted_issuing_certs(publishing.authority):
            with suppress(ValueError):
                check_issued_by(parse_der_certificate(issuing), parse_der_certificate(root))
                return issuing
    return b""


@handler(by=READERS)
def get_crl_chunk(
    publishing: PublishingState, batch: Batch, caller: Caller, request: wire.GetCRLChunk
) -> wire.CRLChunk:
    """Return the next part of the CRLs that `get_ca_certificates_and_crls` omitted.

    Raises:
        BusyError: A newer CRL has been signed in the meantime.
    """
    crls = crl.get_or_sign_crls(publishing.authority, batch, caller.now)
    if crls is None or crls.number != request.crl_number:
        raise errors.BusyError(
            "a newer revocation list was signed during the transfer", retry_after_ms=100
        )
    return wire.CRLChunk(_encode_crls(crls)[request.after : request.after + PART_BYTES])


def _encode_crls(crls: crl.StoredCRL) -> bytes:
    return encode_untagged_struct(wire.CRLSet(crls.crl, crls.others))


@handler(by=Service.ROSTER_SYNC)
def install_crl(
    publishing: PublishingState, batch: Batch, caller: Caller, request: wire.InstallCRL
) -> wire.CRLInstalled:
    """Store CRLs that a worker fetched, so that this node can serve them too.

    Raises:
        BundleRejectedError: A CRL is not signed by this mesh's CA, is older than the stored one, or
            has different content under the same number.
        MalformedMessageError: A part arrived out of order.
    """
    membership = publishing.node.membership
    if membership is None:
        raise errors.NoMeshError("this host belongs to no mesh")
    received = publishing.partial_crls
    publishing.partial_crls = b""
    if request.after > len(received):
        raise errors.MalformedMessageError("a part of the revocation lists arrived out of order")
    combined = received[: request.after] + request.lists
    if len(combined) > wire.CRLS_BYTES_MAX:
        raise errors.OversizedMessageError(
            f"the revocation lists exceed {wire.CRLS_BYTES_MAX} bytes"
        )
    if request.more:
        publishing.partial_crls = combined
        return wire.CRLInstalled(0, changed=False)
    return crl.install_fetched_crls(
        publishing.authority, batch, caller.now, replace(request, lists=combined)
    )
