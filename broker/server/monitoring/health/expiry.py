"""Find the expiring certificates that only a person can renew: those of CAs, devices and people."""

from collections.abc import Iterator

from broker.common.duration import format_duration_floor
from broker.common.sentences import Command, Wording
from broker.common.units import UnixSeconds
from broker.server.authority.keys import ca_expiry, cross_certificate_status
from broker.server.holders.guests.expiry import find_overdue_guests
from broker.server.holders.renewal_scheduling.deployed_certificates import get_served_state
from broker.server.holders.ssh.health import find_expiring_user_certificates
from broker.server.monitoring.health import devices
from broker.server.monitoring.health.finding import Finding, Notice
from broker.server.monitoring.health.state import HealthState
from broker.wire.command_spans import pack
from broker.wire.monitoring.problems import Action, HealthProblem, build_action, build_problem
from broker.wire.monitoring.problems import ProblemCode as Code

CA_SUBJECT = "ca"
EXTERNAL_ROOT_SUBJECT = "root from outside"


def iter_of_ca(health: HealthState, now: UnixSeconds) -> Iterator[HealthProblem]:
    """Warn if the CA expires, or if its cross-signature expires or is pending."""
    host = health.node.host
    mesh = health.node.get_mesh_row()
    if ca := ca_expiry.build_issuing_ca_warning(health.authority, now):
        effect = "" if ca.not_after > now else ", so nothing can be issued"
        summary = f"the CA certificate {_format(ca.not_after, now)}{effect}"
        yield Finding(
            Code.CA_EXPIRING if ca.not_after > now else Code.CA_EXPIRED,
            action=ca.action,
            notices=(
                Notice(
                    "ca.expiring", CA_SUBJECT, host, str(ca.command), ca.step, str(ca.not_after)
                ),
            ),
            **pack(text=t"{summary}: {ca.command}", summary=summary),
        )
    name, until = cross_certificate_status.get_signer_and_expiry(
        health.authority, mesh.pin if mesh else ""
    )
    if name and until is None:
        yield build_problem(
            Code.CROSS_SIGNATURE_PENDING,
            f'waiting for "{name}" to cross-sign the CA',
            Action("certmesh ca install FILE"),
        )
    elif cross := ca_expiry.build_cross_signature_warning(health.authority, now):
        end = cross.not_after
        command = cross.command
        summary = f'the cross-signature by "{name}" {_format(end, now)}'
        yield Finding(
            Code.CROSS_SIGNATURE_EXPIRING if end > now else Code.CROSS_SIGNATURE_EXPIRED,
            action=cross.action,
            notices=(
                Notice(
                    "root.expiring", EXTERNAL_ROOT_SUBJECT, host, str(command), cross.step, str(end)
                ),
            ),
            **pack(text=t"{summary}: {command}", summary=summary),
        )


def iter_of_holders(health: HealthState, now: UnixSeconds) -> Iterator[Finding]:
    """On the primary, warn about guests and SSH users."""
    for guest in find_overdue_guests(health.node, now):
        end = guest.not_after
        label = guest.label
        command: Wording = guest.command
        holder = health.ledger.get_guest(guest.guest_id)
        service_host = health.ledger.member(holder.host_id) if holder else None
        if holder and get_served_state(health.node, holder, now) == "expired":
            continue  # it is listed as `service.expired`
        summary = f"the certificate of {label} {_format(end, now)}"
        yield Finding(
            Code.GUEST_EXPIRING if end > now else Code.GUEST_EXPIRED,
            subject=label,
            action=guest.action,
            awaits=service_host.host if service_host else "",
            notices=(
                Notice("guest.expiring", guest.guest_id, label, str(command), guest.step, str(end)),
                *devices.alert_mismatch(health, guest.guest_id, label),
            ),
            **pack(text=t"{summary}: {command}", remedy=command, summary=summary),
        )
    for row in find_expiring_user_certificates(health.node, now):
        command = Command(f"certmesh ssh sign {row.holder} KEY.pub --role {','.join(row.names)}")
        summary = f"the SSH certificate of {row.holder} {_format(row.not_after, now)}"
        yield Finding(
            Code.SSH_USER_EXPIRING,
            subject=row.holder,
            action=build_action(command),
            notices=(
                Notice("ssh.expiring", row.serial, row.holder, str(command), 1, str(row.not_after)),
            ),
            **pack(text=t"{summary}: {command}", summary=summary),
        )


def _format(end: int, now: int) -> str:
    return f"expires in {format_duration_floor(end - now)}" if end > now else "has expired"
