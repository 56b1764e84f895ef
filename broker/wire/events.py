"""Events that the broker publishes. A lost event only delays work until the next poll."""

from broker.wire.base import Event
from broker.wire.ids import CAState, Hex, Role, Sequence, Service, Term


class RosterChanged(Event, frozen=True, tag="roster-moved"):
    """Entries were appended to the journal."""

    term: Term
    sequence: Sequence


class BundleChanged(Event, frozen=True, tag="bundle-moved"):
    """The trust bundle changed, because the CA key holders or the revocations did."""

    bundle_sequence: Sequence


class WorkAvailable(Event, frozen=True, tag="work-available"):
    """Work is available for a service to lease."""

    service: Service


class CALockStateChanged(Event, frozen=True, tag="authority-moved"):
    """The CA key was locked or unlocked."""

    state: CAState


class RoleChanged(Event, frozen=True, tag="role-moved"):
    """This node's role, term or membership changed."""

    role: Role
    term: Term


class CertificateChanged(Event, frozen=True, tag="certificate-moved"):
    """This node's certificate changed on disk; listeners must reload and close old sessions."""

    serial: Hex


class RosterSyncRequested(Event, frozen=True, tag="sync-wanted"):
    """This node has data to fetch from, or send to, the primary."""


class DeploymentsChanged(Event, frozen=True, tag="deployments-changed"):
    """A key holder lacks this node's latest report on deployments, SSH or its revocation check."""
