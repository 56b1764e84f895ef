"""Expected errors, with one class for each case that a caller may handle differently.

`ErrorCode` values are sent on the wire and appear in HTTP problem documents. Add new values at the
end, and never rename or reuse one.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import ClassVar, NamedTuple

from broker.common.sentences import Command, Draft, Sentence, Wording

NAMES_MAX = 64
NAME_LENGTH_MAX = 255
"""The bounds of `MeshError.names`, which can come from a request."""


class ErrorCode(StrEnum):
    """Stable error codes."""

    MALFORMED = "malformed"
    OVERSIZED = "oversized"
    UNSUPPORTED_VERSION = "unsupported_version"
    UNKNOWN_KIND = "unknown_kind"
    FORBIDDEN = "forbidden"
    UNREGISTERED = "unregistered"
    UNAVAILABLE = "unavailable"
    BUSY = "busy"
    STORAGE = "storage"
    TIMEOUT = "timeout"
    NO_MESH = "no_mesh"
    MESH_EXISTS = "mesh_exists"
    NOT_PRIMARY = "not_primary"
    STALE_TERM = "stale_term"
    CA_LOCKED = "ca_locked"
    BAD_PASSPHRASE = "bad_passphrase"
    BAD_CREDENTIAL = "bad_credential"
    INVITE_EXPIRED = "invite_expired"
    INVITE_USED = "invite_used"
    ENROLLMENT_CLOSED = "enrollment_closed"
    NAME_NOT_ALLOWED = "name_not_allowed"
    ALREADY_ENROLLED = "already_enrolled"
    CSR_REJECTED = "csr_rejected"
    APPROVAL_DENIED = "approval_denied"
    APPROVAL_EXPIRED = "approval_expired"
    THROTTLED = "throttled"
    NOT_FOUND = "not_found"
    CONFLICT = "conflict"
    REVOKED = "revoked"
    NOT_A_MEMBER = "not_a_member"
    LEASE_LOST = "lease_lost"
    RENEWAL_NOT_DUE = "renewal_not_due"
    RENEWAL_IN_PROGRESS = "renewal_in_progress"
    BUNDLE_REJECTED = "bundle_rejected"
    LEDGER_DAMAGED = "ledger_damaged"
    SETTINGS = "settings"
    PIN_MISMATCH = "pin_mismatch"
    INVITE_MALFORMED = "invite_malformed"
    PEER_UNREACHABLE = "peer_unreachable"
    INTERNAL = "internal"
    WITHHELD = "withheld"
    FORKED = "forked"
    CLAIM_REJECTED = "claim_rejected"
    KEY_REJECTED = "key_rejected"
    BACKUP_REJECTED = "backup_rejected"
    POLICY_REFUSED = "policy_refused"
    CERTIFICATE_EXPIRED = "certificate_expired"
    CLOCK_SKEW = "clock_skew"
    RENEWAL_FAILED = "renewal_failed"
    FILE_REJECTED = "file_rejected"
    APPROVAL_PENDING = "approval_pending"


LOST_NODE_HINT = Sentence(
    t"treat this machine as lost: move its directory away, then run "
    t"{Command('certmesh backup restore FILE')}; or, if another host is now the primary, "
    t"{Command('certmesh join INVITE')}"
)
"""Recovery hint for a key holder whose files cannot be rebuilt."""


class MeshError(Exception):
    """Base class of all expected errors.

    Args:
        detail: One sentence on what failed and why. It must not contain secrets.
        hint: How to fix the problem, with any command to run. May be empty.
        retry_after_ms: Minimum delay before a retry, or 0 to leave it to the caller.
        already: The requested state already holds, so nothing is wrong and nothing changed.
        reason: A `Reason` that tells this error from others of its class. May be empty.
        names: The certificate names that were refused.

    Attributes:
        marked_detail: `detail` with its commands, for another message or a person to read.
        marked_hint: The same for `hint`.
        leader: The host that can serve the request instead, if there is one.
        field: The field of a dashboard form that the error is about, if that is known.
    """

    code: ClassVar[ErrorCode]
    retryable: ClassVar[bool] = False
    leader: str = ""
    field: str = ""

    def __init__(
        self,
        detail: Draft,
        *,
        hint: Draft = "",
        retry_after_ms: int = 0,
        already: bool = False,
        reason: str = "",
        names: Sequence[str] = (),
    ) -> None:
        self.marked_detail = Sentence(detail)
        self.marked_hint = Sentence(hint)
        super().__init__(self.detail)
        self.retry_after_ms = retry_after_ms
        self.already = already
        self.reason = reason
        self.names = tuple(name[:NAME_LENGTH_MAX] for name in names[:NAMES_MAX])

    @property
    def detail(self) -> str:
        return self.marked_detail.text

    @detail.setter
    def detail(self, text: str) -> None:
        self.marked_detail = Sentence(text)

    @property
    def hint(self) -> str:
        return self.marked_hint.text

    @hint.setter
    def hint(self, text: str) -> None:
        self.marked_hint = Sentence(text)

    def to_dict(self) -> dict[str, object]:
        """Return the fields that a helper process prints as JSON for the CLI."""
        optional = {
            "reason": self.reason,
            "detail_commands": [span._asdict() for span in self.marked_detail.commands],
            "hint_commands": [span._asdict() for span in self.marked_hint.commands],
        }
        fields = {"code": self.code.value, "detail": self.detail, "hint": self.hint}
        return {**fields, **{name: value for name, value in optional.items() if value}}


class MalformedMessageError(MeshError):
    """Data received from a peer is not a valid protocol message."""

    code = ErrorCode.MALFORMED


class OversizedMessageError(MeshError):
    """A frame exceeds the protocol's size limit and was not decoded."""

    code = ErrorCode.OVERSIZED


class UnsupportedVersionError(MeshError):
    """The peer uses a different major version of the wire protocol."""

    code = ErrorCode.UNSUPPORTED_VERSION


class UnknownKindError(MeshError):
    """The message type is unknown, for example because the peer runs a newer release."""

    code = ErrorCode.UNKNOWN_KIND


class ForbiddenError(MeshError):
    """The calling service is not allowed to send this request."""

    code = ErrorCode.FORBIDDEN


class UnregisteredError(MeshError):
    """The sender must register with READY first."""

    code = ErrorCode.UNREGISTERED
    retryable = True


class UnavailableError(MeshError):
    """The broker or a required worker is not responding."""

    code = ErrorCode.UNAVAILABLE
    retryable = True


class BusyError(MeshError):
    """A queue is full; retry later."""

    code = ErrorCode.BUSY
    retryable = True


class StorageError(MeshError):
    """The ledger could not commit, so nothing was changed or acknowledged."""

    code = ErrorCode.STORAGE
    retryable = True
    cause: str = ""  # `detail` without what it says about the request, if it does


class DeadlineError(MeshError):
    """The request timed out and its outcome is unknown; retry with the same request ID."""

    code = ErrorCode.TIMEOUT
    retryable = True


class NoMeshError(MeshError):
    """This node does not belong to a mesh yet."""

    code = ErrorCode.NO_MESH


class MeshExistsError(MeshError):
    """This node already belongs to a mesh."""

    code = ErrorCode.MESH_EXISTS


class NotPrimaryError(MeshError):
    """The operation requires the primary, which `hint` names if it is known."""

    code = ErrorCode.NOT_PRIMARY


class StaleTermError(MeshError):
    """The sender acts for a primary that has since been replaced."""

    code = ErrorCode.STALE_TERM


class CALockedError(MeshError):
    """The issuing key is locked, so the CA cannot sign."""

    code = ErrorCode.CA_LOCKED

    @classmethod
    def on_host(cls, host: str) -> CALockedError:
        """Name the host in the hint too, because other hosts report this error."""
        unlock = Command("certmesh ca unlock", on=host, host_last=True)
        return cls(f"the CA key on {host} is locked", hint=unlock)


class BadPassphraseError(MeshError):
    """The passphrase does not unlock any key slot."""

    code = ErrorCode.BAD_PASSPHRASE


class BadCredentialError(MeshError):
    """The invite secret or TOTP code is invalid."""

    code = ErrorCode.BAD_CREDENTIAL


class InviteExpiredError(MeshError):
    """The invite has expired."""

    code = ErrorCode.INVITE_EXPIRED


class InviteUsedError(MeshError):
    """The invite was already used, or was revoked."""

    code = ErrorCode.INVITE_USED


class EnrollmentClosedError(MeshError):
    """Enrollment is currently closed."""

    code = ErrorCode.ENROLLMENT_CLOSED


class NameNotAllowedError(MeshError):
    """A host name or SAN is malformed or outside the policy."""

    code = ErrorCode.NAME_NOT_ALLOWED


class AlreadyEnrolledError(MeshError):
    """The host name belongs to an active member."""

    code = ErrorCode.ALREADY_ENROLLED


class CSRRejectedError(MeshError):
    """The certificate signing request is malformed, weak, or requests more than is allowed."""

    code = ErrorCode.CSR_REJECTED


class ApprovalPendingError(MeshError):
    """The request waits for an operator's approval, and succeeds if it is repeated after that."""

    code = ErrorCode.APPROVAL_PENDING
    retryable = True


class ApprovalDeniedError(MeshError):
    """An operator or the approval backend denied the request."""

    code = ErrorCode.APPROVAL_DENIED


class ApprovalExpiredError(MeshError):
    """The request expired before it was approved or denied."""

    code = ErrorCode.APPROVAL_EXPIRED


class ThrottledError(MeshError):
    """Too many attempts from this source."""

    code = ErrorCode.THROTTLED
    retryable = True


class NotFoundError(MeshError):
    """The requested object does not exist."""

    code = ErrorCode.NOT_FOUND


class ConflictError(MeshError):
    """The object's current state does not allow the operation."""

    code = ErrorCode.CONFLICT


class RevokedError(MeshError):
    """The certificate or its owner has been revoked."""

    code = ErrorCode.REVOKED


class NotAMemberError(MeshError):
    """The certificate does not belong to an active member of this mesh."""

    code = ErrorCode.NOT_A_MEMBER


class LeaseLostError(MeshError):
    """A worker's lease on a work item expired or was reassigned to another worker.

    The worker's fencing number is therefore stale.
    """

    code = ErrorCode.LEASE_LOST


class RenewalNotDueError(MeshError):
    """The certificate is not due for renewal yet."""

    code = ErrorCode.RENEWAL_NOT_DUE


class RenewalInProgressError(MeshError):
    """Another worker holds the work lease for renewing this host's certificate."""

    code = ErrorCode.RENEWAL_IN_PROGRESS
    retryable = True


class BundleRejectedError(MeshError):
    """A signed bundle failed verification or is older than the current one."""

    code = ErrorCode.BUNDLE_REJECTED


class BackupRejectedError(MeshError):
    """A backup file is corrupt, was modified, or belongs to another mesh."""

    code = ErrorCode.BACKUP_REJECTED


class LedgerDamagedError(MeshError):
    """The ledger is corrupt, and the broker will not run on it."""

    code = ErrorCode.LEDGER_DAMAGED


class SettingsError(MeshError):
    """A setting is unknown or has an invalid value."""

    code = ErrorCode.SETTINGS
    cause: str = ""  # `detail` without the file's name, if it begins with that

    @classmethod
    def in_source(cls, source: str, cause: str, *, hint: Wording) -> SettingsError:
        error = cls(f"{source}: {cause}", hint=hint)
        error.cause = cause
        return error


class PinMismatchError(MeshError):
    """The CA's root certificate does not match the pinned fingerprint."""

    code = ErrorCode.PIN_MISMATCH


class InviteMalformedError(MeshError):
    """The text is not a valid invite."""

    code = ErrorCode.INVITE_MALFORMED


class FailedAttempt(NamedTuple):
    """Why a request failed at one `HOST:PORT` of a peer. `reason` is a `Reason`, or empty."""

    address: str
    cause: str
    reason: str = ""

    @property
    def text(self) -> str:
        return f"{self.address} {self.cause}"


class PeerUnreachableError(MeshError):
    """Another node did not respond, or did not authenticate as the expected host."""

    attempts: tuple[FailedAttempt, ...] = ()
    """The parts of `detail`, if this process made the request."""

    code = ErrorCode.PEER_UNREACHABLE
    retryable = True


class WithheldError(MeshError):
    """Enrollment, policy and role changes are refused because another primary may exist."""

    code = ErrorCode.WITHHELD


class ForkedError(MeshError):
    """Two journals have diverged: they share no entry, or conflict irreconcilably."""

    code = ErrorCode.FORKED


class ClaimRejectedError(MeshError):
    """A leader heartbeat or journal head is outdated or not signed by this mesh's CA."""

    code = ErrorCode.CLAIM_REJECTED


class KeyRejectedError(MeshError):
    """Key material cannot be decrypted, or does not match the certificate and the pin."""

    code = ErrorCode.KEY_REJECTED


class PolicyRefusedError(MeshError):
    """A policy is invalid or exceeds what the issuing certificate permits."""

    code = ErrorCode.POLICY_REFUSED


class InternalError(MeshError):
    """The server hit a bug; its log has the traceback."""

    code = ErrorCode.INTERNAL


class CertificateExpiredError(MeshError):
    """The certificate has expired, and so has the grace period for renewing it with its key."""

    code = ErrorCode.CERTIFICATE_EXPIRED


class ClockSkewError(MeshError):
    """The signing node's clock is off by more than a day, or a joining host's clock is wrong."""

    code = ErrorCode.CLOCK_SKEW
    retryable = True


class RenewalFailedError(MeshError):
    """A renewal attempt failed and will be retried automatically."""

    code = ErrorCode.RENEWAL_FAILED


class FileRejectedError(MeshError):
    """A user-supplied file cannot be read or does not have the required content."""

    code = ErrorCode.FILE_REJECTED


def map_error_codes_to_classes() -> dict[ErrorCode, type[MeshError]]:
    """Map each error code to its class. A test checks that the map is complete.

    Subclasses defined in other modules are excluded, because the wire protocol does not know them.
    """
    return {cls.code: cls for cls in MeshError.__subclasses__() if cls.__module__ == __name__}
