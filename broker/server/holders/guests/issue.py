"""Issue guest certificates, limited to the guest's granted names and use."""

import msgspec

from broker.common.errors import ConflictError, RevokedError
from broker.common.sentences import Command
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.authority.keys.cross_certificate_status import find_domain_that_all_cas_permit
from broker.server.authority.revocation.record import reject_compromised_key
from broker.server.authority.signing import issue
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.peers import service_lifetimes
from broker.server.holders.guests.names import check_guest_may_use_names
from broker.server.holders.guests.state import GuestState
from broker.server.ledger.rows import GuestRow
from broker.server.rules.pki.csr import CertificateRequest
from broker.server.rules.pki.profile import GuestProfile, parse_ip_san
from broker.server.rules.policy.names import canonicalize_sans
from broker.server.rules.policy.renewal_schedule import compute_renewal_due_time
from broker.server.rules.policy.rules import require_unexpired_issuer
from broker.wire.certificates import lesser_serials
from broker.wire.hostname import COMMON_NAME_LENGTH_MAX, SANS_MAX
from broker.wire.hosts.enrollment import IssuedCertificateChain
from broker.wire.journal.facts import GuestCertificateIssued


class GuestCertificateParams(msgspec.Struct, frozen=True):
    """Parameters for issuing one guest certificate.

    Attributes:
        request: The CSR. Only its key and its common name are used.
        names: DNS names and IP addresses; empty for all granted names.
        way: How it was requested: `csr`, `made`, `member` or `acme`.
        lifetime_s: Requested lifetime, capped at the guest's; 0 for the guest's lifetime.
        proven: Names validated by an ACME challenge.
        operator: The requesting operator, if any.
        order_id: The ACME order that this certificate fulfills, if any.
        is_new_guest: This request created the guest, so its names have just been checked.
        dns_common_name: Give a member's service a DNS name as its common name, not its label.
        file_format: The format in which the operator saves the certificate, if that is known.
        by_admin: Whether the operator is root or an administrator, if there is an operator.
    """

    request: CertificateRequest
    names: tuple[str, ...]
    way: str
    lifetime_s: int = 0
    proven: tuple[str, ...] = ()
    operator: str = ""
    order_id: str = ""
    is_new_guest: bool = False
    dns_common_name: bool = False
    file_format: str = ""
    by_admin: bool | None = None


def issue_guest_certificate(
    guests: GuestState, batch: Batch, caller: Caller, guest: GuestRow, order: GuestCertificateParams
) -> IssuedCertificateChain:
    """Issue a guest certificate. It takes effect when the batch commits.

    Raises:
        RevokedError: The guest was revoked.
        ConflictError: The guest was granted only domains, and the order has no names.
        NameNotAllowedError: A name is not allowed for this guest.
        CSRRejectedError: No certificate can be issued for the CSR.
        ClockSkewError: The local clock is off by more than a day.
    """
    mesh = guests.node.require_active_primary_role()
    issuer = guests.authority.get_unlocked_issuer_or_raise()
    if not guest.is_active:
        raise RevokedError(f"{guest.label} was revoked", hint="add it again on the CA")
    reject_compromised_key(guests.ledger, order.request.key_hash)
    issue.check_clock_accurate_enough_to_sign(guests.authority, caller, issuer)
    names = canonicalize_sans(order.names) or guest.names
    if not names:
        raise ConflictError(
            f"{guest.label} has no granted names, only ACME access to subdomains of "
            f"{', '.join(guest.below)}",
            hint=Command(f"certmesh device names {guest.label} --add NAME"),
        )
    if not order.is_new_guest or names != guest.names:
        check_guest_may_use_names(guests, guest, names, caller.now, order.proven)
    require_unexpired_issuer(issuer.not_after, caller.now)
    granted_s = service_lifetimes.get_lifetime_s(guests.ledger, guest)
    lifetime_s = min(order.lifetime_s or granted_s, granted_s)
    expiry = min(caller.now + lifetime_s, issuer.not_after)
    is_server = guest.use == "server"
    not_after = (
        issue.cap_not_after_at_cross_cert_expiry(guests.authority, expiry, caller.now)
        if is_server
        else UnixSeconds(expiry)
    )
    common_name = _choose_common_name(guest, order, names)
    serial = issue.make_serial_from_random_bytes(guests.core.random_bytes(issue.SERIAL_BYTES))
    if order.by_admin is False and not is_server:
        serial = lesser_serials.mark(serial)
    profile = GuestProfile(
        serial=serial,
        common_name=common_name,
        sans=_add_placeholder_dns_name_if_only_ips(guests, guest, names) if common_name else names,
        not_before=caller.now - BACKDATE_S,
        not_after=not_after,
        mesh_id=mesh.mesh_id,
        guest_id=guest.guest_id,
        use=guest.use,
        wildcards=mesh.policy.wildcards,
        crl_url=mesh.policy.crl_url,
    )
    leaf = issuer.sign_guest_certificate(order.request, profile)
    fact = GuestCertificateIssued(
        guest_id=guest.guest_id,
        label=guest.label,
        serial=f"{profile.serial:x}",
        key_hash=order.request.key_hash,
        names=names,
        not_before=UnixSeconds(profile.not_before),
        not_after=not_after,
        certificate=leaf,
        way=order.way,
        order_id=order.order_id,
        file_format=order.file_format,
        by_admin=order.by_admin,
    )
    batch.append(fact, order.operator or guest.label)
    return IssuedCertificateChain(
        serial=fact.serial,
        leaf=leaf,
        issuing=issuer.issuing_der,
        root=issuer.root_der,
        not_before=fact.not_before,
        not_after=not_after,
        renew_at=compute_renewal_due_time(
            caller.now, not_after, fraction=mesh.policy.renew_at, jitter=0.0
        ),
        cross=issue.get_cross_signed_chain_valid_until(guests.authority, not_after),
    )


def _add_placeholder_dns_name_if_only_ips(
    guests: GuestState, guest: GuestRow, names: tuple[str, ...]
) -> tuple[str, ...]:
    """Add a unique placeholder DNS name if `names` has only IP addresses.

    Without a DNS name, OpenSSL, GnuTLS and Java check the common name against the intermediate's
    DNS constraints, which a label or an address violates.
    """
    if not all(map(parse_ip_san, names)) or len(names) >= SANS_MAX:
        return names
    domain = find_domain_that_all_cas_permit(guests.authority)
    return (*names, f"{guest.guest_id}.{domain}") if domain else names


def _choose_common_name(
    guest: GuestRow, order: GuestCertificateParams, names: tuple[str, ...]
) -> str:
    """Choose the certificate's common name, or return an empty string for none.

    Client certificates use the guest's label, and so by default do members' services. Other guests
    keep the one in an operator's CSR if it is granted, because some devices insist on it. Failing
    that, they get the first DNS name that fits, but only if the CSR has a common name.
    """
    if guest.use == "client" or (guest.is_service and not order.dns_common_name):
        return guest.service if len(guest.service) <= COMMON_NAME_LENGTH_MAX else ""
    for name in order.request.preferred_common_names:
        if name.isascii() and name.lower() in names and len(name) <= COMMON_NAME_LENGTH_MAX:
            return name
    fitting = (n for n in names if parse_ip_san(n) is None and len(n) <= COMMON_NAME_LENGTH_MAX)
    return next(fitting, "") if order.request.common_name else ""
