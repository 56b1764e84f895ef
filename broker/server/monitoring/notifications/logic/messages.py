"""The text of each notification: what happened, what it means and what to do."""

from collections.abc import Mapping
from types import MappingProxyType

import msgspec
from msgspec.structs import replace

from broker.server.monitoring.health.finding import (
    BACKEND_STEP,
    DEVICE_PREFIX,
    SERVICE_PREFIX,
    SOURCE_STEP,
)
from broker.server.monitoring.notifications.logic import alerts
from broker.wire.monitoring.notifications import NoticeEvent, Severity


class AlertText(msgspec.Struct, frozen=True, kw_only=True):
    """Format strings for one event, which may use `{host}`, `{detail}` and `{left}`.

    `{expires}` becomes "expires in 2d", or "has expired" once no time is left.

    Those about a service may also use `{service}`, and those about a problem `{problem}`.

    Attributes:
        summary: What happened.
        many: The summary of `{count}` alerts of this kind.
        impact: What it means for the operator's services.
        hint: What to do, if anything.
    """

    severity: Severity
    summary: str
    many: str
    impact: str
    hint: str = ""


TEXTS: Mapping[NoticeEvent, AlertText] = MappingProxyType(
    {
        "renewal.failed": AlertText(
            severity="warning",
            summary="certificate renewal is failing for {host}",
            many="renewal is failing for {count} certificates",
            impact="The current certificate works until it expires. Renewal is being retried.",
            hint="certmesh host show {host}",
        ),
        "renewal.recovered": AlertText(
            severity="info",
            summary="{host} has recovered",
            many="{count} certificate problems are resolved",
            impact="No action is needed.",
        ),
        "hook.failed": AlertText(
            severity="warning",
            summary="{host} rolled back its renewal because a hook or probe failed",
            many="a hook or probe has failed for {count} certificates",
            impact="Until it is fixed, a service may admit revoked clients or miss its renewals.",
            hint="on {host}: certmesh hook log",
        ),
        "served.mismatch": AlertText(
            severity="warning",
            summary="{host} is not serving its new certificate",
            many="{count} current certificates are not being served",
            impact="Clients see another certificate or none, so renewing alone may not help.",
            hint="on {host}: certmesh hook log",
        ),
        "member.expiring": AlertText(
            severity="warning",
            summary="the certificate of {host} {expires} and has not been renewed",
            many="the certificates of {count} hosts expire soon and were not renewed",
            impact="Clients and other hosts reject a certificate as soon as it expires.",
            hint="certmesh host show {host}",
        ),
        "member.expired": AlertText(
            severity="error",
            summary="the certificate of {host} has expired",
            many="{count} certificates have expired",
            impact="Clients and other hosts reject an expired certificate.",
            hint="certmesh host show {host}",
        ),
        "member.doubled": AlertText(
            severity="error",
            summary="two machines are running as {host}: one uses a copy of the other's disk",
            many="{count} hosts are each running on two machines",
            impact="The copy has the same private key, so it can pose as the original.",
            hint="certmesh status",
        ),
        "standby.unreachable": AlertText(
            severity="warning",
            summary="standby {host} is unreachable; failover to it would fail",
            many="{count} standbys are unreachable; failover to them would fail",
            impact="If such a standby took over, hosts could not reach it to renew.",
            hint="certmesh standby list",
        ),
        "redundancy.lost": AlertText(
            severity="warning",
            summary="no standby can take over from {host}",
            many="redundancy was lost {count} times",
            impact="The CA works, but if the primary fails now, nothing is issued, renewed or "
            "revoked until it is back. Existing certificates stay valid.",
            hint="start or repair the standby (certmesh standby list), or add another: "
            "certmesh standby nominate HOST",
        ),
        "redundancy.restored": AlertText(
            severity="info",
            summary="standby {host} is ready to take over",
            many="redundancy was restored {count} times",
            impact="The CA is redundant again. No action is needed.",
        ),
        "failover.blocked": AlertText(
            severity="error",
            summary="the mesh has no primary, and {host} cannot take over because it is locked",
            many="the mesh had no primary {count} times because the CA key was locked",
            impact="Nothing is issued, renewed or revoked. Existing certificates stay valid.",
            hint="on {host}: certmesh ca unlock",
        ),
        "failover.promoted": AlertText(
            severity="warning",
            summary="{host} is now the primary",
            many="the primary changed {count} times",
            impact="Certificates stay valid, and hosts renew with the new primary.",
            hint="on {host}: certmesh status; unless a restore has replaced it, the former primary "
            "rejoins as a standby when it starts",
        ),
        "approval.pending": AlertText(
            severity="info",
            summary="a request for {host} is waiting for approval",
            many="{count} requests are waiting for approval",
            impact="No certificate is issued until an operator approves.",
            hint="certmesh approval list",
        ),
        "storage.failed": AlertText(
            severity="error",
            summary="{host} cannot write to its ledger",
            many="{count} hosts cannot write to their ledger",
            impact="The host cannot issue, renew, revoke or replicate. Certificates stay valid.",
            hint="on {host}: certmesh doctor",
        ),
        "storage.recovered": AlertText(
            severity="info",
            summary="{host} can write to its ledger again",
            many="{count} hosts can write to their ledger again",
            impact="No action is needed.",
        ),
        "merge.review": AlertText(
            severity="warning",
            summary="a merge conflict about {host} needs review",
            many="{count} merge conflicts need review",
            impact="Two primaries made conflicting changes, which you should check.",
            hint="certmesh review list",
        ),
        "revocation.recovered": AlertText(
            severity="warning",
            summary="{host} has lost data and recovered its revocations from other hosts",
            many="the primary has lost data and recovered its revocations {count} times",
            impact="Other changes since the snapshot or backup may be lost.",
            hint="certmesh review list",
        ),
        "ca.expiring": AlertText(
            severity="warning",
            summary="the CA certificate {expires}, and all issued certificates with it",
            many="{count} CA certificates expire soon",
            impact="After that, clients reject every certificate and nothing can be issued.",
            hint="{detail}",
        ),
        "root.expiring": AlertText(
            severity="warning",
            summary="the cross-signature by the external root {expires}",
            many="{count} cross-signatures by external roots expire soon",
            impact="After that, devices that trust only the external root reject all certificates.",
            hint="{detail}",
        ),
        "guest.expiring": AlertText(
            severity="warning",
            summary="the certificate of {host} {expires}",
            many="the certificates of {count} devices or services expire soon",
            impact="Connections fail from then on, unless the device gets a new certificate.",
            hint="{detail}",
        ),
        "ssh.failing": AlertText(
            severity="warning",
            summary="SSH on {host} needs attention",
            many="SSH needs attention on {count} hosts",
            impact="Clients may get host key prompts, and the host may miss revocations.",
            hint="on {host}: certmesh status",
        ),
        "ssh.expiring": AlertText(
            severity="warning",
            summary="the SSH certificate of {host} {expires}",
            many="the SSH certificates of {count} people expire soon",
            impact="The person cannot log in with it from then on.",
            hint="{detail}",
        ),
        "member.joined": AlertText(
            severity="info",
            summary="{host} joined with a reusable invite",
            many="{count} hosts joined with reusable invites",
            impact="Anyone who can read the invite can enroll a host with a matching name.",
            hint="if you do not know it: certmesh host show {host}, then certmesh invite revoke "
            "ID and certmesh host revoke {host}",
        ),
        "name.taken": AlertText(
            severity="info",
            summary="{host} took the name {detail}",
            many="hosts took {count} names without an approval",
            impact="Clients that trust this CA accept a host under each name that it takes.",
            hint="certmesh host show {host} lists the names; if you did not expect one: certmesh "
            "host names {host} --remove-below DOMAIN, and certmesh cert revoke SERVICE@{host}",
        ),
        "problem.raised": AlertText(
            severity="warning",
            summary="{detail}",
            many="{count} problems need attention",
            impact="It does not look like a restart or other routine work.",
            hint="certmesh status",
        ),
        "problem.resolved": AlertText(
            severity="info",
            summary="a problem with {host} is resolved",
            many="{count} problems are resolved",
            impact="No action is needed.",
        ),
        "guest.registered": AlertText(
            severity="info",
            summary="a new ACME client registered with the EAB key of device {host}",
            many="{count} new ACME clients registered with the EAB keys of devices",
            impact="A registered client can get certificates for all names of its device.",
            hint="certmesh device show {host}; if you do not recognize a client: "
            "certmesh device revoke {host}",
        ),
    }
)
PLANNED_PROMOTION = replace(
    TEXTS["failover.promoted"],
    severity="info",
    summary="switchover: {host} is now the primary",
    impact="Certificates are not affected.",
    hint="check that a standby is ready: certmesh standby list",
)
GUEST_MISMATCH = replace(
    TEXTS["served.mismatch"],
    summary="device {host} is not serving its current certificate",
    hint="install its newest certificate, then run: certmesh device probe {host}",
)
SERVICE_SUMMARIES: Mapping[NoticeEvent, tuple[str, str]] = MappingProxyType(
    {
        "renewal.failed": (
            "certificate renewal is failing for service {service} on {host}",
            "certificate renewal is failing for services on {host}: {service}",
        ),
        "hook.failed": (
            "service {service} on {host} has a problem with its certificate or CRL",
            "services on {host} have a problem with their certificate or CRL: {service}",
        ),
        "served.mismatch": (
            "service {service} on {host} is not serving a current certificate",
            "services on {host} are not serving a current certificate: {service}",
        ),
        "member.expired": (
            "the deployed certificate of service {service} on {host} has expired",
            "the deployed certificates of services on {host} have expired: {service}",
        ),
        "renewal.recovered": (
            "service {service} on {host} has recovered",
            "services on {host} have recovered: {service}",
        ),
    }
)
"""The summaries for one service, and for several sites of one server."""


def _get_service_text(alert: alerts.Alert) -> AlertText:
    text = TEXTS[alert.event]
    hint = text.hint and "on {host}: certmesh cert list"
    if alert.event == "renewal.failed" and alert.step == SOURCE_STEP:
        impact = "The current certificate works until it expires. Another program renews it."
        text = replace(text, impact=impact)
    one, several = SERVICE_SUMMARIES[alert.event]
    if alert.event == "served.mismatch" and alert.step == BACKEND_STEP:
        text = replace(text, impact="Visitors get an error page. The certificate is not affected.")
        one = "the application of service {service} on {host} does not answer"
        several = "the applications of services on {host} do not answer: {service}"
        hint = "start it on {host}, or look in its log"
    return replace(text, summary=several if "," in alert.about else one, hint=hint)


def get_alert_text(alert: alerts.Alert) -> AlertText:
    """Return the format strings for a single alert."""
    if alert.event == "problem.resolved" and not alert.detail:  # an earlier primary raised it
        return replace(TEXTS[alert.event], summary="a problem with {host} is resolved ({problem})")
    if alert.event == "renewal.recovered" and alert.step == alerts.REMOVAL_STEP:
        return replace(TEXTS[alert.event], summary="service {service} was removed from {host}")
    if alert.about.startswith(SERVICE_PREFIX) and alert.event in SERVICE_SUMMARIES:
        return _get_service_text(alert)
    if alert.event == "renewal.recovered" and alert.step == alerts.SSH_RECOVERY_STEP:
        return replace(TEXTS[alert.event], summary="SSH on {host} has recovered")
    if alert.event == "served.mismatch" and alert.about.startswith(DEVICE_PREFIX):
        return GUEST_MISMATCH
    if alert.event == "problem.raised" and alert.step == alerts.URGENT_PROBLEM_STEP:
        return replace(TEXTS[alert.event], severity="error")
    is_planned = alert.event == "failover.promoted" and alert.step == alerts.PLANNED_PROMOTION_STEP
    return PLANNED_PROMOTION if is_planned else TEXTS[alert.event]
