"""The registry of all request handlers and the subsystem state that each one receives."""

from collections.abc import Mapping

from msgspec.structs import astuple

from broker.server.authority.changes import (
    cross_certificate_install,
    issuer_renewal,
    key_slot_handlers,
    kit_replacement,
    peer_unlock_key_shares,
    reissue,
    rollover,
    rollover_plan,
    root_key_access,
)
from broker.server.authority.keys import root_key
from broker.server.authority.names import policy
from broker.server.authority.signing import crl_test_certs, unlock
from broker.server.cluster.audit import trail
from broker.server.cluster.backup import copy_download, copy_status, keeper
from broker.server.cluster.backup import handlers as backup_requests
from broker.server.cluster.failover import probes, promotion, twins
from broker.server.cluster.replication import (
    changes,
    forwarding,
    journal,
    key_transfer,
    reviews,
    standbys,
)
from broker.server.engine.core.handler import BoundHandler, collect_declared_handlers
from broker.server.engine.processes import leases, registry, remote
from broker.server.holders import inventory as inventory_requests
from broker.server.holders.access import (
    end_access,
    enforcement,
    former_lists,
    own_lists,
    owners,
    sites,
)
from broker.server.holders.access import lookup as access
from broker.server.holders.acme import (
    accounts,
    challenges,
    forwarded_requests,
    invitations,
    orders,
    revocation_and_ari,
)
from broker.server.holders.enrollment import approvals, invites, join, tokens
from broker.server.holders.guests import dashboard_access, service_certs
from broker.server.holders.guests import download as guest_downloads
from broker.server.holders.guests import handlers as guest_requests
from broker.server.holders.guests import probes as guest_probes
from broker.server.holders.login import blocks, people, sign_in
from broker.server.holders.login import config as login_config
from broker.server.holders.renewal_scheduling import expired, service_renewals
from broker.server.holders.renewal_scheduling import handlers as renewal_requests
from broker.server.holders.revocation_publishing import (
    member_reports,
    ocsp,
    proxy_checks,
    site_checks,
    trust_and_crl,
)
from broker.server.holders.roster import (
    bundle,
    domains,
    heartbeat,
    lifecycle,
    members,
    reclaim,
    sessions,
)
from broker.server.holders.ssh import authority as ssh_authority
from broker.server.holders.ssh import hosts as ssh_hosts
from broker.server.holders.ssh import revocation as ssh_revocation
from broker.server.holders.ssh import users as ssh_users
from broker.server.monitoring.health import deployments, local_names
from broker.server.monitoring.notifications import outbox
from broker.server.monitoring.shared_settings import handlers as sharing_requests
from broker.server.monitoring.shared_settings import reporters
from broker.server.monitoring.status import (
    checklist,
    compliance,
    metrics,
    public_sites,
    service_page,
)
from broker.server.monitoring.status import node as status_node
from broker.server.subsystems import Subsystems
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
    issuer_renewal,
    rollover,
    rollover_plan,
    root_key,
    root_key_access,
    key_slot_handlers,
    kit_replacement,
    unlock,
    promotion,
    reclaim,
    twins,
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
    service_renewals,
    public_sites,
    service_page,
    local_names,
    checklist,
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
    sites,
    former_lists,
    own_lists,
    site_checks,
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
    proxy_checks,
    member_reports,
    members,
    lifecycle,
    domains,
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
