"""Retry this node's own failed deployments, and recover from an expired certificate.

An operator can fix a failing hook or port at any time, so a failed deployment is due immediately
and is retried with the normal renewal backoff. Retries reuse the certificate on disk.

A member that was offline during a failover knows only the old primary. It therefore tries every
known CA endpoint, verifies each with TLS, and learns the current primary from the reply.
"""

from collections.abc import Iterator

from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence, Wording
from broker.common.units import Millis, UnixSeconds
from broker.server.cluster.failover import address_search
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.node.clock import has_evidence_of_clock_skew
from broker.server.engine.node.endpoints import get_primary_endpoint
from broker.server.engine.node.logic.certificate import DEPLOYED_STATES, LocalCertificateState
from broker.server.holders.renewal_scheduling.rate_limit import (
    OWN_CERTIFICATE_KEY,
    forget_own_attempt,
)
from broker.server.holders.renewal_scheduling.state import RenewalState
from broker.server.rules.policy.renewal_schedule import Backoff
from broker.wire.events import WorkAvailable
from broker.wire.ids import ServedState, Service
from broker.wire.node import NodeEndpoint
from broker.wire.processes.work import RenewOwnCertificate

LOCAL_OUTDATED = "outdated"
REJOIN_HINT = Sentence(
    t"{Command('certmesh invite create {host} --rejoin', on='the primary')}; then "
    t"{Command('certmesh join --again INVITE', on='this host')}"
)
"""Commands to rejoin for a host that has no usable certificate."""
UNDEPLOYED_STATES: frozenset[ServedState] = frozenset({"failed", "stale"})


def adjust_due_time(renewal: RenewalState, due_at: UnixSeconds | None) -> UnixSeconds | None:
    """Return when this node must renew its certificate, taking local failures into account.

    The result is 0 (now) if the deployment failed or the newest certificate version is damaged, and
    otherwise `due_at`.
    """
    own = renewal.node.own_certificate
    wants_now = own.present and (own.state in UNDEPLOYED_STATES or bool(own.damage))
    return UnixSeconds(0) if due_at is not None and wants_now else due_at


def extend_backoff(renewal: RenewalState, caller: Caller) -> None:
    """Extend the backoff for this node's own renewal after a failed deployment."""
    settings = renewal.settings.renewal
    own = renewal.node.own_certificate
    renewal.backoff[OWN_CERTIFICATE_KEY] = renewal.backoff.get(
        OWN_CERTIFICATE_KEY, Backoff()
    ).compute_next_backoff_after_failure(
        caller.now_ms,
        min_ms=settings.backoff_min.ms,
        max_ms=settings.backoff_max.ms,
        left_s=own.not_after - caller.now if own.not_after is not None else 0,
    )


def update_backoff_after_own_deployment(
    renewal: RenewalState, caller: Caller, before: LocalCertificateState
) -> None:
    """Update the renewal backoff after a deployment that this node did not initiate.

    A CA-initiated renewal is one example. The first deployment report after the broker starts also
    counts as a change.
    """
    own = renewal.node.own_certificate
    if (own.serial, own.state) == (
        before.serial,
        before.state,
    ) or renewal.processes.leases.is_item_leased(OWN_CERTIFICATE_KEY):
        return
    if own.state in UNDEPLOYED_STATES:
        extend_backoff(renewal, caller)
    elif own.state in DEPLOYED_STATES and (
        before.state in UNDEPLOYED_STATES or _expires_later_than_previous_cert(own, before)
    ):
        renewal.backoff.pop(OWN_CERTIFICATE_KEY, None)
        if renewal.own_failure and not renewal.node.is_active_primary:
            log(EventName.RENEWAL_RECOVERED, host=renewal.node.host, after=renewal.own_failure)
        renewal.own_failure = ""


def _expires_later_than_previous_cert(
    own: LocalCertificateState, before: LocalCertificateState
) -> bool:
    """Return whether a newer certificate arrived, which resolves any earlier renewal failure."""
    return (own.not_after or 0) > (before.not_after or 0)


ENDPOINTS_MAX = 8
"""Endpoints tried per attempt. Each can take a full request timeout."""


def must_sign_with_old_key(renewal: RenewalState, now: UnixSeconds) -> bool:
    """Return whether this node must authenticate its renewal by signing with its old key.

    That is needed when peers reject its certificate for mutual TLS. It never applies to the
    primary, which signs its own certificate.
    """
    return (
        renewal.node.own_certificate.is_expired(now)
        or is_own_certificate_not_yet_valid(renewal, now)
    ) and renewal.node.role != "primary"


def is_own_certificate_not_yet_valid(renewal: RenewalState, now: UnixSeconds) -> bool:
    """Return whether this node's certificate is not yet valid according to a trusted clock.

    Without the clock check, a slow clock would replace certificates that all peers accept.
    """
    return renewal.node.own_certificate.is_not_yet_valid(now) and not has_evidence_of_clock_skew(
        renewal.node, now
    )


def clear_backoff_if_cert_became_valid(renewal: RenewalState, now: UnixSeconds) -> None:
    """Clear the renewal failure when the certificate becomes valid again after a clock fix."""
    is_valid = renewal.node.own_certificate.is_valid(now)
    if is_valid and not renewal.was_valid:
        renewal.backoff.pop(OWN_CERTIFICATE_KEY, None)
        if renewal.own_failure and not renewal.node.is_active_primary:
            log(EventName.RENEWAL_RECOVERED, host=renewal.node.host, after=renewal.own_failure)
        renewal.own_failure = ""
    renewal.was_valid = is_valid


def retry_after_takeover(renewal: RenewalState, batch: Batch) -> None:
    """Retry at once a renewal that failed at the previous primary, now that this node can sign.

    Clients may be waiting for it: a new standby renews to get the CA's DNS name.
    """
    node = renewal.node
    has_taken_over = node.is_active_primary and not renewal.was_primary
    renewal.was_primary = node.is_active_primary
    if has_taken_over and renewal.own_failure and node.own_certificate.state in DEPLOYED_STATES:
        renewal.backoff.pop(OWN_CERTIFICATE_KEY, None)
        forget_own_attempt(renewal)
        batch.publish(WorkAvailable(Service.RENEWAL))


def build_work_for_expired_cert(
    renewal: RenewalState, caller: Caller, sans: tuple[str, ...]
) -> RenewOwnCertificate:
    """Build the work item that renews this node with the key of its expired certificate."""
    return RenewOwnCertificate(
        host=renewal.node.host,
        sans=sans,
        via_broker=False,
        primary=get_primary_endpoint(renewal.node),
        by_old_key=True,
        doors=list_ca_endpoints_primary_first(renewal, caller.now_ms),
        fresh=renewal.force_renewal,
    )


def list_ca_endpoints_primary_first(
    renewal: RenewalState, now_ms: Millis
) -> tuple[NodeEndpoint, ...]:
    """Return the CA endpoints to try, most likely primary first."""
    endpoints: dict[str, NodeEndpoint] = {}
    for endpoint in _iter_known_ca_endpoints(renewal, now_ms):
        if endpoint.host != renewal.node.host and endpoint.addresses and endpoint.enroll_port:
            endpoints.setdefault(endpoint.host, endpoint)
    known = tuple(endpoints.values())
    return (*known, *address_search.list_candidates(renewal.failover, known))[:ENDPOINTS_MAX]


def _iter_known_ca_endpoints(renewal: RenewalState, now_ms: Millis) -> Iterator[NodeEndpoint]:
    node = renewal.node
    primary = get_primary_endpoint(node)
    if primary is not None:
        yield primary
    yield from node.get_other_key_holder_endpoints().values()
    yield from address_search.list_unknown_mdns_primaries(renewal.failover, now_ms)
    if node.membership is not None:
        yield node.membership.primary


def describe_certificate_recovery(renewal: RenewalState, now: UnixSeconds) -> Wording:
    """Describe how this node recovers from having no valid certificate, for a status warning."""
    if renewal.node.role == "primary":
        return "it will renew as soon as the CA key is unlocked and this host is serving"
    if not renewal.node.own_certificate.present:
        return REJOIN_HINT.format(host=renewal.node.host)
    if renewal.own_failure:
        return f"renewal with its old key failed and will be retried: {renewal.own_failure}"
    if renewal.node.own_certificate.is_not_yet_valid(now):
        return "it will renew with its old key"
    return "it is asking the CA to renew it with its old key"


def request_renewal(renewal: RenewalState, batch: Batch, serial: str) -> None:
    """Mark this node's certificate for immediate renewal, for example after its SANs changed.

    The mark survives a restart. For other members, the roster triggers a push renewal instead.
    """
    batch.set_node_local_value(LOCAL_OUTDATED, serial.encode())
    batch.after_commit.append(lambda: setattr(renewal, "outdated", serial))


def load_serial_marked_for_renewal(renewal: RenewalState) -> None:
    """Load the serial that was marked as outdated before the broker restarted."""
    renewal.outdated = (renewal.ledger.get_local_value(LOCAL_OUTDATED) or b"").decode()
