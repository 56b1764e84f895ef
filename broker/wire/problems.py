"""Status warnings and their stable codes.

Code and scripts branch on a problem's `code`, never on its text. Each condition has its own code,
and a released code is never renamed or reused. The reference lists them with their docstrings.
"""

from enum import StrEnum

from broker.wire import ids
from broker.wire.base import Body, with_schema_name


@with_schema_name("StatusProblem")
class Problem(Body, frozen=True):
    """Something that needs an operator's attention.

    `code` is stable, and a newer release may send codes that this one does not know. `text` says
    what is wrong and what to do. `subject` is the host, guest, person or process concerned, and is
    empty if that is this node or the whole mesh.
    """

    code: ids.Text
    text: ids.Text
    subject: ids.Text = ""


class ProblemCode(StrEnum):
    """The conditions that `certmesh status` warns about, in alphabetical order."""

    APPROVAL_PENDING = "approval.pending"
    """Requests are waiting for an operator's approval."""
    AUDIT_WITNESS_MISMATCH = "audit.witness_mismatch"
    """A member recorded an audit log entry that is missing or different here."""

    BACKUP_FAILED = "backup.failed"
    """The last scheduled backup failed."""
    BACKUP_LACKS_ACTIVE_CA = "backup.lacks_active_ca"
    """No backup of this node contains the active CA."""
    BACKUP_OVERDUE = "backup.overdue"
    """The newest backup is older than two backup intervals."""

    BUNDLE_LIST_FILLING = "bundle.list_filling"
    """A revocation list in the trust bundle is nearly full."""
    BUNDLE_LIST_INCOMPLETE = "bundle.list_incomplete"
    """A revocation list in the trust bundle is full and omits entries."""
    BUNDLE_NEEDS_BACKUP = "bundle.needs_backup"
    """More revocations are newer than the last backup than a restore could recover."""
    BUNDLE_TOO_LARGE = "bundle.too_large"
    """The trust bundle is nearly too large for members to return it after a restore."""

    CA_CREDENTIAL_UNUSABLE = "ca.credential_unusable"
    """The credential file cannot unlock the CA key after a restart."""
    CA_EXPIRED = "ca.expired"
    """The CA certificate has expired."""
    CA_EXPIRING = "ca.expiring"
    """The CA certificate expires soon."""
    CA_LOCKED = "ca.locked"
    """The CA key is locked."""
    CA_ROLLOVER_UNFINISHED = "ca.rollover_unfinished"
    """A CA rollover was started but not finished."""

    CERTIFICATE_DAMAGED = "certificate.damaged"
    """This node's newest certificate is damaged and is being replaced."""
    CERTIFICATE_EXPIRED = "certificate.expired"
    """This node's certificate has expired."""
    CERTIFICATE_MISSING = "certificate.missing"
    """This node has no certificate yet."""
    CERTIFICATE_NOT_DEPLOYED = "certificate.not_deployed"
    """This node serves an old certificate."""
    CERTIFICATE_NOT_YET_VALID = "certificate.not_yet_valid"
    """This node's certificate is not yet valid by its own clock."""
    CERTIFICATE_RENEWAL_FAILING = "certificate.renewal_failing"
    """The renewal of this node's certificate is failing."""
    CERTIFICATE_UNUSABLE = "certificate.unusable"
    """This node has no intact certificate."""

    CLOCK_SKEWED = "clock.skewed"
    """This machine's clock may be wrong."""
    CRL_EXPIRING = "crl.expiring"
    """This node's CRL expires soon or has expired."""

    CROSS_SIGNATURE_EXPIRED = "cross_signature.expired"
    """The cross-signature by an external root has expired."""
    CROSS_SIGNATURE_EXPIRING = "cross_signature.expiring"
    """The cross-signature by an external root expires soon."""
    CROSS_SIGNATURE_PENDING = "cross_signature.pending"
    """An external root has not cross-signed the CA yet."""

    GUEST_EXPIRED = "guest.expired"
    """A guest's certificate has expired."""
    GUEST_EXPIRING = "guest.expiring"
    """A guest's certificate expires soon."""
    GUEST_NOT_DEPLOYED = "guest.not_deployed"
    """A guest's probe target serves the wrong certificate."""

    INVITE_EXPIRING = "invite.expiring"
    """A reusable invite expires soon."""
    INVITE_SPENT = "invite.spent"
    """A reusable invite has no uses left."""

    LEDGER_UNWRITABLE = "ledger.unwritable"
    """The ledger cannot be written."""

    LOGIN_RESTORED = "login.restored"
    """The sign-in rules date from before a restore or a rollback, and are not confirmed."""

    MEMBER_CLONED = "member.cloned"
    """Two machines run as one member."""
    MEMBER_EXPIRED = "member.expired"
    """A member's certificate has expired."""
    MEMBER_GRACE_NEEDED = "member.grace_needed"
    """Several members have expired, and a grace period would let them renew."""
    MEMBER_NOT_DEPLOYED = "member.not_deployed"
    """A member does not serve its newest certificate."""
    MEMBER_RENEWAL_FAILING = "member.renewal_failing"
    """The renewal of a member's certificate is failing."""
    MEMBER_RENEWAL_OVERDUE = "member.renewal_overdue"
    """A member is overdue for renewal."""
    MEMBER_UNKNOWN = "member.unknown"
    """A host has a certificate from this CA but is not in the roster."""

    NODE_CLONED = "node.cloned"
    """This node is a copy of another running machine."""
    NODE_REMOVED = "node.removed"
    """This node was removed from the mesh."""

    OUTAGE_AT_RISK = "outage.at_risk"
    """The policy does not guarantee the outage budget."""
    OUTAGE_BUDGET_NOT_MET = "outage.budget_not_met"
    """Some members would not survive a CA outage as long as the budget."""

    PRIMARY_RESTRICTED = "primary.restricted"
    """The primary refuses some or all changes."""
    PRIMARY_SILENT = "primary.silent"
    """The primary has stopped answering."""

    PROCESS_CRASHING = "process.crashing"
    """A process keeps crashing."""
    PROCESS_DOWN = "process.down"
    """A process is not running."""
    PROCESS_ERROR = "process.error"
    """A worker reported an error in its last run."""
    PROCESS_UNRESPONSIVE = "process.unresponsive"
    """A worker has missed its heartbeats."""
    PROCESS_VERSION_MISMATCH = "process.version_mismatch"
    """A worker runs a different version than the broker."""

    RESTORE_CHECKING = "restore.checking"
    """A restored node is asking the others whether it may be the primary."""
    RESTORE_INCOMPLETE = "restore.incomplete"
    """Some hosts did not answer after a restore, so changes may be missing."""
    RESTORE_PRIMARY_SILENT = "restore.primary_silent"
    """A restored node knows of a newer primary, which does not answer."""
    RESTORE_SUPERSEDED = "restore.superseded"
    """A restored node found a newer primary."""

    REVIEW_MERGE_CONFLICT = "review.merge_conflict"
    """Merge conflicts need review."""
    REVIEW_RECOVERED_REVOCATIONS = "review.recovered_revocations"
    """Lost revocations were recovered from members."""
    REVIEW_ROLLBACK = "review.rollback"
    """The primary was rolled back to an earlier state."""

    SERVICE_EXPIRED = "service.expired"
    """A service uses an expired certificate."""
    SERVICE_FAILED = "service.failed"
    """The deployment of a service certificate failed."""
    SERVICE_STALE = "service.stale"
    """A service does not serve its new certificate."""
    SERVICE_WAITING = "service.waiting"
    """A service certificate is waiting for approval or for the service to start."""

    SETTINGS_INVALID = "settings.invalid"
    """`certmesh.toml` is invalid."""

    SSH_HOST_SETUP = "ssh.host_setup"
    """The SSH setup of a host needs attention."""
    SSH_USER_EXPIRING = "ssh.user_expiring"
    """An SSH user certificate expires soon."""

    STANDBY_CLONED = "standby.cloned"
    """Two machines run as one key holder."""
    STANDBY_INCOMPLETE = "standby.incomplete"
    """A standby could not provide something that the primary provides."""
    STANDBY_LAGGING = "standby.lagging"
    """This standby is too far behind the primary."""
    STANDBY_NOT_READY = "standby.not_ready"
    """A standby cannot take over now."""
    STANDBY_SILENT = "standby.silent"
    """A standby does not answer this member's heartbeats."""

    STATUS_TRUNCATED = "status.truncated"
    """There are more warnings than the status lists."""
    STATUS_UNCLASSIFIED = "status.unclassified"
    """The warning comes from a broker of an older release, which sends no code."""
