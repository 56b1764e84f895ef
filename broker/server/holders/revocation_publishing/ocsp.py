"""Answer OCSP requests.

Invariant: only a primary that has no reason to doubt its journal says `good`. A standby may always
be one entry behind, so it refers the gateway to the primary. Any unlocked key holder says
`revoked`.

A serial that the ledger lacks is `good`, because a restore forgets valid certificates. The status
comes from the ledger and not from the CRL, whose size is limited.
"""

from collections.abc import Iterator
from itertools import chain, zip_longest

from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.revocation import memory as revocation_memory
from broker.server.authority.signing import crl, trust
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller, Moment
from broker.server.engine.core.handler import handler
from broker.server.holders.revocation_publishing.certainty import (
    find_doubt,
    list_members_silent_since_restore,
)
from broker.server.holders.revocation_publishing.state import PublishingState
from broker.server.rules.pki import ocsp
from broker.server.rules.pki.authority import compute_sha256_fingerprint
from broker.server.rules.pki.issuer import Issuer
from broker.wire.ids import Service
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)
from broker.wire.revocation.ocsp import GetOCSPResponse, OCSPReply


@handler(by=Service.GATEWAY)
def get_ocsp_response(
    publishing: PublishingState, _batch: Batch, caller: Caller, request: GetOCSPResponse
) -> OCSPReply:
    """Sign a certificate's status, or say why this node cannot."""
    node = publishing.node
    authority = publishing.authority
    if node.role not in {"primary", "standby"}:
        holders = sorted(node.list_other_ca_key_holders(), key=lambda one: one.role != "primary")
        # The first address of each comes first, so that a dead node's others delay nothing.
        rounds = zip_longest(*(holder.endpoint.addresses for holder in holders))
        return OCSPReply(refusal="off", key_holders=tuple(filter(None, chain(*rounds))))
    issuers = trust.list_trusted_issuing_certs(authority)
    if not any(ocsp.is_about_issuer(request, issuing) for issuing in issuers):
        return OCSPReply(refusal="unknown-issuer")
    publishing.is_ocsp_used = True
    issuer = _find_unlocked_issuer(authority, request)
    revoked_at = _find_revocation_time(authority, request.serial, caller.now)
    refusal = find_doubt(publishing, caller) if revoked_at is None else ""
    if issuer is not None and not refusal:
        return OCSPReply(ocsp.sign_response(issuer, request, revoked_at, caller.now))
    primary = node.get_remote_primary_endpoint() if node.role == "standby" else None
    return OCSPReply(refusal=refusal or "locked", primary=primary.addresses if primary else ())


def iter_ocsp_warnings(publishing: PublishingState, caller: Moment) -> Iterator[Problem]:
    """Warn while OCSP rejects valid certificates for a reason that an operator must end.

    The trust page turns the responder on, so the settings do not show that anybody uses it.
    """
    settings = publishing.settings
    if not (settings.ocsp.enabled and settings.listen.http and publishing.is_ocsp_used):
        return
    if silent := list_members_silent_since_restore(publishing):
        yield build_problem(
            ProblemCode.OCSP_RECOVERING,
            f"OCSP answers tryLater for valid certificates, because {silent[0]} may know of a lost "
            f"revocation",
            build_action(
                f"certmesh host revoke {silent[0]}", advice="start that host, or if it is gone"
            ),
            silent[0],
        )
    elif not publishing.ledger.is_shared and find_doubt(publishing, caller) == "isolated":
        yield build_problem(
            ProblemCode.OCSP_ISOLATED,
            "OCSP answers tryLater for valid certificates, because another key holder may be the "
            "primary too",
            build_action(
                "certmesh standby promote", advice="start that host, or if it is really down"
            ),
        )


def _find_unlocked_issuer(authority: AuthorityState, request: GetOCSPResponse) -> Issuer | None:
    issuer = authority.keys.issuer
    if issuer is not None and not ocsp.is_about_issuer(request, issuer.issuing_der):
        issuer = trust.unlock_inactive_ca_issuer(authority)
    return issuer if issuer and ocsp.is_about_issuer(request, issuer.issuing_der) else None


def _find_revocation_time(authority: AuthorityState, serial: str, now: int) -> int | None:
    """Return when a serial was revoked, or None. It covers everything that the CRL lists."""
    row = authority.ledger.find_certificate(serial)
    if row is not None and row.revoked_at is not None:
        return row.revoked_at
    if serial in revocation_memory.list_revoked_serials_missing_from_journal(authority.node, 0):
        return authority.node.restored_at() or now
    stored = crl.load_crls(authority.ledger) if row is None else None
    if stored is None or authority.keys.vault is None:
        return None
    pin = compute_sha256_fingerprint(authority.keys.vault.root)
    tests = crl.list_test_serials(pin, stored.number, stored.replaced)
    tests.add(crl.derive_serial_of_crl_test_cert(pin, stored.number))  # from an earlier release
    return stored.this_update if int(serial, 16) in tests else None
