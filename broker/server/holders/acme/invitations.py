"""ACME invitations: the EAB credentials and server address that an operator gives a client."""

from base64 import urlsafe_b64encode

from broker.common import person_names
from broker.common.errors import ConflictError
from broker.common.settings.advertised_addresses import split_host_and_port
from broker.server.authority.names import label_history, owners
from broker.server.authority.signing.issue import get_dns_name_shared_by_ca_nodes
from broker.server.authority.sites import device_rules
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.endpoints import build_local_endpoint
from broker.server.holders.acme import accounts
from broker.server.holders.acme.account_approval import grant_guest_more_names_and_domains
from broker.server.holders.acme.authorizations import is_acme_open_to_any_client
from broker.server.holders.acme.ca_hostname import certificate_has_name
from broker.server.holders.acme.eab import derive_eab_key
from broker.server.holders.acme.state import ACMEState
from broker.server.holders.guests.grants import NewGuestParams, create_guest
from broker.server.holders.guests.names import require_guest_created_by_caller
from broker.server.rules.policy.names import canonicalize_sans, make_host_domain_name
from broker.server.rules.policy.renewal_schedule import GUEST_ACME_LIFETIME_S
from broker.wire.certificates.acme import (
    ACMEEndpointsView,
    CreateGuestEABCredentials,
    GetACMEEndpoints,
    GuestEABCredentials,
)
from broker.wire.ids import Service
from broker.wire.monitoring.problems import Problem
from broker.wire.node import NodeEndpoint
from broker.wire.people.access import AccessKind


@handler(by=Service.CONSOLE, decision=True)
def create_guest_eab_credentials(
    acme: ACMEState, batch: Batch, caller: Caller, request: CreateGuestEABCredentials
) -> GuestEABCredentials:
    """Grant names to an ACME client and return its external account binding credentials.

    The client's guest record is created if it does not exist.

    Repeated calls return the same key until the guest is revoked.
    """
    acme.node.require_active_primary_role()
    acme.authority.get_unlocked_issuer_or_raise()
    names = canonicalize_sans(request.names)
    below = canonicalize_sans(request.below)
    if request.own_guests_only:
        require_guest_created_by_caller(
            acme.guests, request.label, names, request.operator, caller.now
        )
        device_rules.require_unlisted(acme.ledger, request.label, request.person)
    owners.check(acme.node, AccessKind.DEVICE, request.label, request.person, caller.now)
    guest = acme.ledger.find_active_guest_by_label(request.label)
    created = guest is None
    problems: tuple[Problem, ...] = ()
    if guest is None:
        person = person_names.normalize(request.person)
        problems = label_history.warn_if_passed(acme.ledger, request.label, person)
        lifetime_s = GUEST_ACME_LIFETIME_S
        params = NewGuestParams(
            label=request.label, names=names, lifetime_s=lifetime_s, below=below
        )
        guest = create_guest(acme.guests, batch, caller, params, request.operator)
    elif guest.is_service or guest.use != "server":
        raise ConflictError(
            f"{guest.label} is a client or service certificate and cannot use ACME",
            hint="use a different label",
        )
    else:
        guest = grant_guest_more_names_and_domains(
            acme, batch, caller, guest, names, below, request.operator
        )
    owners.assign(
        acme.ledger,
        batch,
        AccessKind.DEVICE,
        request.label,
        request.person,
        request.operator,
        by_admin=not request.own_guests_only,
    )
    key = urlsafe_b64encode(derive_eab_key(acme, guest)).decode().rstrip("=")
    return GuestEABCredentials(
        label=guest.label,
        names=guest.names,
        kid=guest.guest_id,
        key=key,
        created=created,
        door=_build_acme_endpoint_view(acme),
        below=guest.below,
        allows_wildcards=acme.node.require_key_holder_role().policy.wildcards,
        problems=problems,
    )


@handler(by=frozenset({Service.CONSOLE, Service.GATEWAY}))
def get_acme_endpoint(
    acme: ACMEState, _batch: Batch, _caller: Caller, _request: GetACMEEndpoints
) -> ACMEEndpointsView:
    acme.node.require_key_holder_role()
    return _build_acme_endpoint_view(acme)


def _build_acme_endpoint_view(acme: ACMEState) -> ACMEEndpointsView:
    mesh = acme.node.require_key_holder_role()
    node = acme.node
    name = get_dns_name_shared_by_ca_nodes(acme.authority)
    listen = acme.settings.listen.acme
    others = tuple(holder.endpoint for holder in node.list_other_ca_key_holders())
    holders = (build_local_endpoint(node, mesh.domain), *others)
    own_name = make_host_domain_name(node.host, mesh.policy.host_domain)
    return ACMEEndpointsView(
        name=name,
        port=split_host_and_port(listen)[1] if listen else 0,
        invited=accounts.is_eab_required(acme),
        named=bool(certificate_has_name(node, name)),
        holders=holders,
        root=node.membership.root_pem if node.membership else "",
        mesh=mesh.name,
        url=acme.settings.acme.url.rstrip("/"),
        open_to_all=is_acme_open_to_any_client(acme),
        address_missing=tuple(holder.host for holder in holders if _lacks_address(acme, holder)),
        own_name=own_name if own_name and certificate_has_name(node, own_name) else "",
    )


def _lacks_address(acme: ACMEState, holder: NodeEndpoint) -> bool:
    member = acme.ledger.member_by_host(holder.host)
    return member is not None and bool(holder.addresses) and holder.addresses[0] not in member.sans
