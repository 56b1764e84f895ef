"""This node's certificate state, and each host's certificate deployment status.

The most serious condition wins: expired, then offline, then the host's own last report. A host
reports only which serial it serves. The expiry date always comes from the CA's record.
"""

import msgspec

from broker.common.units import BACKDATE_S, UnixSeconds, compute_due_time
from broker.server.rules.policy import renewal_schedule
from broker.wire.ids import DeliveryState, ServedState
from broker.wire.journal.facts import ROLLBACK_MIN_VALIDITY_S
from broker.wire.people.ssh_trust import SSHHostReport


class LocalCertificateState(msgspec.Struct, frozen=True):
    """This node's live certificate. `known` is False until the renewal worker first reports it."""

    known: bool = False
    present: bool = False
    serial: str = ""
    not_before: UnixSeconds | None = None
    not_after: UnixSeconds | None = None
    state: ServedState = "unknown"
    detail: str = ""
    roots: tuple[str, ...] = ()
    """Pins of the roots in the chain file, starting with the certificate's own root."""
    serving_until: UnixSeconds | None = None
    """Expiry of the certificate that services actually use. Older ones are forgotten on restart."""
    issuing: bytes = b""
    """The intermediate certificate in the chain file."""
    damage: str = ""
    """Why the newest version on disk is unusable.

    The live version, if any, is then an older one.
    """
    ssh: SSHHostReport | None = None

    def is_valid(self, now: UnixSeconds) -> bool:
        """Return whether the certificate is neither expired nor not yet valid."""
        return not self.is_expired(now) and not self.is_not_yet_valid(now)

    def is_expired(self, now: UnixSeconds) -> bool:
        """Return whether the certificate has expired.

        OpenSSL already rejects it in its last second.
        """
        return self.present and self.not_after is not None and self.not_after <= now

    def is_not_yet_valid(self, now: UnixSeconds) -> bool:
        """Return whether notBefore is in the future, because the issuer's clock was ahead."""
        return self.present and self.not_before is not None and self.not_before > now

    def compute_renewal_due_time(self, *, fraction: float, pulls: bool) -> UnixSeconds | None:
        """Return when this node should renew its certificate, or None if its state is unknown.

        Args:
            fraction: The fraction of the lifetime after which renewal is due.
            pulls: The CA's push renewal goes first, and this node renews later only as a fallback.
        """
        if not self.known:
            return None
        if not self.present or self.not_before is None or self.not_after is None:
            return UnixSeconds(0)
        issued_at = UnixSeconds(self.not_before + BACKDATE_S)
        if self.not_after <= issued_at:
            return UnixSeconds(0)  # treat a certificate with no validity period as expired
        due = compute_due_time(self.not_before, self.not_after, fraction)
        return (
            renewal_schedule.compute_member_initiated_time(due, issued_at, self.not_after)
            if pulls
            else due
        )

    def compute_served_certificate_expiry(
        self, state: ServedState, not_after: UnixSeconds, now: UnixSeconds
    ) -> UnixSeconds:
        """Return the expiry of the served certificate after a deployment ends in `state`.

        Services that did not load the new certificate keep the old one until it is about to expire.
        """
        until = self.serving_until
        if (
            state in DEPLOYED_STATES
            or until is None
            or (state == "failed" and until <= now + ROLLBACK_MIN_VALIDITY_S)
        ):
            return not_after
        return min(until, not_after)


DEPLOYED_STATES: frozenset[ServedState] = frozenset({"served", "installed"})


DELIVERY_FRACTION = 0.1


DELIVERY_S_MAX = 600
"""Matches the longest work lease. A delivery that takes longer has lost its worker."""


class DeploymentStatusInputs(msgspec.Struct, frozen=True):
    """The inputs that determine whether a host has deployed its newest certificate.

    Attributes:
        serial: Serial of the newest certificate, or "" before the first.
        issued_at: When the newest certificate was issued.
        not_after: When the newest certificate expires.
        reported: The state that the host last reported.
        served_serial: The serial that the report refers to.
        serving_until: Expiry of the certificate that the host actually serves.
        seen_at: When the host was last seen, or None if never.
        silent_s: Time without a heartbeat after which the host counts as offline.
    """

    serial: str
    issued_at: UnixSeconds | None
    not_after: UnixSeconds | None
    reported: ServedState
    served_serial: str
    serving_until: UnixSeconds | None
    seen_at: UnixSeconds | None
    silent_s: int


def compute_deployment_status(inputs: DeploymentStatusInputs, now: UnixSeconds) -> DeliveryState:
    """Return the status to display for the deployment of a host's newest certificate."""
    if inputs.serving_until is not None and inputs.serving_until <= now:
        return "expired"
    if _is_host_offline(inputs, now):
        return "away"
    if inputs.reported in DEPLOYED_STATES and _is_deployment_overdue(inputs, now):
        return "stale"
    return inputs.reported


def _is_host_offline(inputs: DeploymentStatusInputs, now: UnixSeconds) -> bool:
    """Return whether the host is offline. One that has never reported is new, not offline."""
    if inputs.seen_at is None:
        return inputs.reported != "unknown"
    return now - inputs.seen_at > inputs.silent_s


def _is_deployment_overdue(inputs: DeploymentStatusInputs, now: UnixSeconds) -> bool:
    """Return whether the host still serves an old certificate after the delivery timeout."""
    if (
        inputs.issued_at is None
        or inputs.not_after is None
        or inputs.served_serial == inputs.serial
    ):
        return False
    return now > inputs.issued_at + compute_deployment_timeout_s(inputs.issued_at, inputs.not_after)


def compute_deployment_timeout_s(issued_at: UnixSeconds, not_after: UnixSeconds) -> int:
    """Return the time allowed to deploy a new certificate.

    This is a tenth of its lifetime, at most ten minutes.
    """
    return min(DELIVERY_S_MAX, int((not_after - issued_at) * DELIVERY_FRACTION))
