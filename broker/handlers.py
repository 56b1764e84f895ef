"""The registry of all request handlers and the subsystem state that each one receives."""

from collections.abc import Mapping

from msgspec.structs import astuple

from broker.acme import (
    accounts,
    challenges,
    forwarded_requests,
    invitations,
    orders,
    revocation_and_ari,
)
from broker.audit import trail
from broker.authority import (
    crl_test_certs,
    cross_certificate_install,
    key_slot_handlers,
    kit_replacement,
    peer_unlock_key_shares,
    policy,
    reissue,
    renew,
    rollover,
    root_key,
    root_key_access,
    unlock,
)
from broker.backup import copy_download, copy_status, keeper
from broker.backup import handlers as backup_requests
from broker.core.handler import BoundHandler, collect_declared_handlers
from broker.enrollment import approvals, invites, join, tokens
from broker.failover import probes, promotion
from broker.guests import dashboard_access, service_certs
from broker.guests import download as guest_downloads
from broker.guests import handlers as guest_requests
from broker.guests import probes as guest_probes
from broker.health import deployments
from broker.inventory import handlers as inventory_requests
from broker.login import blocks, people, sign_in
from broker.login import config as login_config
from broker.notifications import outbox
from broker.processes import leases, registry, remote
from broker.renewal import expired
from broker.renewal import handlers as renewal_requests
from broker.replication import changes, forwarding, journal, key_transfer, reviews, standbys
from broker.roster import (
    bundle,
    heartbeat,
    lifecycle,
    members,
    ocsp,
    revocation_checks,
    revocation_reports,
    sessions,
    trust_and_crl,
)
from broker.sharing import handlers as sharing_requests
from broker.sharing import reporters
from broker.ssh import authority as ssh_authority
from broker.ssh import hosts as ssh_hosts
from broker.ssh import revocation as ssh_revocation
from broker.ssh import users as ssh_users
from broker.status import access, compliance, end_access, enforcement, metrics, owners
from broker.status import node as status_node
from broker.subsystems import Subsystems
from broker.wire.base import Request

HANDLERS = collect_declared_handlers(
    leases,
    registry,
    remote,
    crl_test_certs,
    cross_certificate_install,
    peer_unlock_key_shares,
    policy,
    reissue,
    renew,
    rollover,
    root_key,
    root_key_access,
    key_slot_handlers,
    kit_replacement,
    unlock,
    promotion,
    probes,
    forwarding,
    changes,
    journal,
    key_transfer,
    reviews,
    standbys,
    trail,
    approvals,
    invites,
    join,
    tokens,
    expired,
    renewal_requests,
    guest_requests,
    guest_probes,
    inventory_requests,
    service_certs,
    ssh_authority,
    ssh_hosts,
    ssh_revocation,
    ssh_users,
    access,
    end_access,
    enforcement,
    owners,
    login_config,
    sign_in,
    blocks,
    people,
    guest_downloads,
    dashboard_access,
    bundle,
    deployments,
    heartbeat,
    trust_and_crl,
    ocsp,
    revocation_checks,
    revocation_reports,
    members,
    lifecycle,
    accounts,
    challenges,
    revocation_and_ari,
    invitations,
    orders,
    forwarded_requests,
    copy_download,
    keeper,
    backup_requests,
    copy_status,
    outbox,
    sharing_requests,
    reporters,
    compliance,
    metrics,
    sessions,
    status_node,
)


def bind_to_subsystems(
    subsystems: Subsystems,
) -> Mapping[type[Request], BoundHandler]:
    """Map each request type to its handler, bound to the state of this broker run."""
    states = {type(state): state for state in astuple(subsystems)}
    return {
        request: BoundHandler(handler, states[handler.state])
        for request, handler in HANDLERS.items()
    }
