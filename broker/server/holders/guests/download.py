"""Look up an issued guest certificate, so that an operator can download it again."""

from broker.common.certfiles.pem import split_concatenated_der
from broker.common.errors import NotFoundError
from broker.common.sentences import Command
from broker.server.authority.signing.issue import get_issuer_chain_for_leaf
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.holders.guests.state import GuestState
from broker.wire.certificates.guests import GetGuestCertificateChain, GuestCertificateChain
from broker.wire.ids import Service


@handler(by=Service.CONSOLE, reads=True)
def get_guest_certificate_chain(
    guests: GuestState, _batch: Batch, _caller: Caller, request: GetGuestCertificateChain
) -> GuestCertificateChain:
    """Return the certificate with the chain of the CA that signed it."""
    guests.node.require_key_holder_role()
    row = guests.ledger.get_guest_certificate(request.serial)
    guest = guests.ledger.get_guest(row.guest_id) if row is not None else None
    if row is None or guest is None:
        raise NotFoundError(
            f"no device has the certificate {request.serial}",
            hint=Command("certmesh cert list --all"),
        )
    issuer = get_issuer_chain_for_leaf(guests.authority, row.certificate, row.not_after)
    chain = (row.certificate, issuer.issuing, *split_concatenated_der(issuer.cross))
    return GuestCertificateChain(guest.label, chain)
