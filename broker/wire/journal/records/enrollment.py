"""Journal records about enrollment: invites, TOTP, policy, approvals and API tokens."""

from broker.wire import ids
from broker.wire.authority.policy import Policy
from broker.wire.base import JournalRecord


class EnrollmentOpened(JournalRecord, frozen=True, tag="enrollment.opened"):
    """TOTP enrollment was enabled. With `reset`, earlier wrong codes no longer count."""

    reset: bool = False


class EnrollmentClosed(JournalRecord, frozen=True, tag="enrollment.closed"):
    """TOTP enrollment was disabled."""


class InviteCreated(JournalRecord, frozen=True, tag="invite.created"):
    """A single-use invite for one host was created. `invite_id` is the SHA-256 of its secret.

    If `parent` is set, the invite stands for one use of that reusable invite, and has no secret.
    `person` becomes the owner of the host, which is granted the domains in `below`.
    """

    invite_id: ids.Hex
    host: ids.Host
    sans: tuple[ids.Text, ...]
    expires_at: ids.UnixSeconds
    rejoin: bool = False
    parent: ids.Hex = ""
    person: ids.Text = ""
    below: tuple[ids.Host, ...] = ()
    typed_name: ids.Text = ""


class ReusableInviteCreated(JournalRecord, frozen=True, tag="invite.reusable_created"):
    """An invite was created for up to `uses` hosts whose names match `pattern`.

    `invite_id` is the SHA-256 of its secret. Without `networks`, hosts may join from any address.
    `person` becomes the owner of each host.
    """

    invite_id: ids.Hex
    pattern: ids.Host
    uses: ids.Count
    expires_at: ids.UnixSeconds
    networks: tuple[ids.Text, ...] = ()
    approve: bool = False
    rejoin: bool = False
    person: ids.Text = ""
    typed_name: ids.Text = ""


class InviteUsed(JournalRecord, frozen=True, tag="invite.used"):
    """An invite was redeemed and is permanently bound to this member and key."""

    invite_id: ids.Hex
    member_id: ids.Hex
    key_hash: ids.Hex


class InviteRevoked(JournalRecord, frozen=True, tag="invite.revoked"):
    """An invite was revoked."""

    invite_id: ids.Hex


class TOTPStepUsed(JournalRecord, frozen=True, tag="totp.step_used"):
    """A TOTP time step was used and cannot be reused.

    `key_hash` identifies the key that used it.
    """

    step: ids.Count
    key_hash: ids.Hex = ""


class TOTPRotated(JournalRecord, frozen=True, tag="totp.rotated"):
    """A new TOTP secret, encrypted with the wrapping key that all key holders share.

    `resealed` is true if a rollover only re-encrypted the same secret for the next CA.
    """

    nonce: bytes
    ciphertext: bytes
    resealed: bool = False


class PolicyChanged(JournalRecord, frozen=True, tag="policy.changed"):
    """The policy changed. `policy` is the complete new value; `changed` lists what differs."""

    policy: Policy
    changed: tuple[ids.Text, ...]


class JoinRefused(JournalRecord, frozen=True, tag="join.refused"):
    """A join request was rejected. `host` is the claimed name, checked only for syntax.

    With `is_counted`, it had a wrong TOTP code that counts toward the mesh's limit.
    """

    host: ids.Text
    source: ids.Text
    code: ids.Text
    is_counted: bool = False


class ApprovalRequested(JournalRecord, frozen=True, tag="approval.pending"):
    """A join request with a valid credential is waiting for approval."""

    approval_id: ids.Hex
    host: ids.Host
    sans: tuple[ids.Text, ...]
    csr: ids.DER
    key_hash: ids.Hex
    ticket_hash: ids.Hex
    method: ids.Text
    source: ids.Text
    words: tuple[ids.Text, ...]
    addresses: tuple[ids.Text, ...]
    mesh_port: ids.Port
    enroll_port: ids.Port
    expires_at: ids.UnixSeconds
    invite_id: ids.Hex = ""
    replaces: ids.Hex = ""
    note: ids.Text = ""


class ApprovalGranted(JournalRecord, frozen=True, tag="approval.granted"):
    """An operator approved a request."""

    approval_id: ids.Hex
    operator: ids.Text
    reason: ids.Text = ""


class ApprovalDenied(JournalRecord, frozen=True, tag="approval.denied"):
    """An operator or the approval backend denied a request."""

    approval_id: ids.Hex
    operator: ids.Text
    reason: ids.Text


class ApprovalExpired(JournalRecord, frozen=True, tag="approval.expired"):
    """A request expired before it was approved or denied."""

    approval_id: ids.Hex


class APITokenCreated(JournalRecord, frozen=True, tag="token.created"):
    """An API token was created. `token_id` is the SHA-256 of its secret."""

    token_id: ids.Hex
    name: ids.Text
    scopes: tuple[ids.Text, ...]
    expires_at: ids.UnixSeconds


class TokenRevoked(JournalRecord, frozen=True, tag="token.revoked"):
    """An API token was revoked."""

    token_id: ids.Hex
    name: ids.Text


class PeerCertificateRejected(JournalRecord, frozen=True, tag="auth.failed"):
    """A certificate was rejected, on the mesh port or in a renewal after expiry."""

    host: ids.Text
    serial: ids.Hex
    code: ids.Text
