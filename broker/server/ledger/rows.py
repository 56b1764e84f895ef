"""Immutable result rows of ledger queries. Times are Unix seconds."""

from typing import Literal

import msgspec

from broker.common.units import UnixSeconds
from broker.wire.authority.policy import Policy
from broker.wire.base import RedactedRepr, with_schema_name
from broker.wire.certificates.guests import GuestUse, get_service_name
from broker.wire.ids import Role, ServedState
from broker.wire.node import NodeEndpoint

MemberState = Literal["active", "revoked"]
CertificateState = Literal["active", "superseded", "revoked"]
InviteState = Literal["open", "used", "revoked"]
RolloverPhase = Literal["trusting", "switched", "retired", "aborted"]
ApprovalState = Literal["pending", "approved", "denied", "expired", "issued"]


class MeshRow(msgspec.Struct, frozen=True):
    """The mesh that this ledger belongs to.

    `totp_box` is the nonce and ciphertext of the rotated TOTP secret, and is empty while the
    original secret, stored with the CA keys, is in use. `recovery_key` is the hex X25519 public key
    that backups are encrypted to.
    """

    mesh_id: str
    name: str
    domain: str
    pin: str
    enrollment_open: bool
    policy: Policy
    created_at: UnixSeconds
    totp_box: tuple[bytes, bytes] = (b"", b"")
    recovery_key: str = ""

    @property
    def names(self) -> tuple[str, ...]:
        """Patterns of permitted names."""
        return self.policy.names

    @property
    def permitted_networks(self) -> tuple[str, ...]:
        return self.policy.networks

    @property
    def approval(self) -> bool:
        """Whether TOTP enrollments need operator approval."""
        return self.policy.approval


class MemberRow(msgspec.Struct, frozen=True):
    """One enrollment of a host.

    `current_serial` is empty until its first certificate. `served_at` is the time of its last
    deployment report. `serving_until` is the expiry of the certificate it actually serves, which
    may be older than the current one.
    """

    member_id: str
    host: str
    state: MemberState
    role: Role
    sans: tuple[str, ...]
    endpoint: NodeEndpoint
    joined_at: UnixSeconds
    method: str
    current_serial: str
    revoked_at: UnixSeconds | None
    served: ServedState
    served_serial: str
    served_detail: str
    last_error: str
    nominated: bool = False
    """Nominated as a standby but still without the CA key; its role is still `member`."""
    served_at: UnixSeconds | None = None
    serving_until: UnixSeconds | None = None
    holder_key: str = ""
    """The public machine key that authenticates a key holder."""


class RevokedHostNameRow(msgspec.Struct, frozen=True):
    """A host name that cannot be reused because its last holder was revoked."""

    member_id: str
    at: UnixSeconds
    reason: str


class CertificateRow(msgspec.Struct, frozen=True):
    """A member certificate. `certificate` is DER and `fingerprint` is its hex SHA-256."""

    serial: str
    member_id: str
    host: str
    key_hash: str
    not_before: UnixSeconds
    not_after: UnixSeconds
    renew_at: UnixSeconds
    state: CertificateState
    certificate: bytes
    fingerprint: str


class CertifiedKeyRow(msgspec.Struct, frozen=True):
    """The hash of a certified key and the validity period of its certificate."""

    key_hash: str
    not_before: UnixSeconds
    not_after: UnixSeconds


class InviteRow(msgspec.Struct, frozen=True):
    """An invite.

    There is no expired state; callers compare `expires_at`. `term` is the term in which it was
    created, on either side of a fork. `parent` is the reusable invite of which this is one use.
    """

    invite_id: str
    host: str
    sans: tuple[str, ...]
    expires_at: UnixSeconds
    state: InviteState
    member_id: str
    key_hash: str
    created_at: UnixSeconds
    term: int = 0
    rejoin: bool = False
    parent: str = ""
    person: str = ""
    below: tuple[str, ...] = ()


class ApprovalRow(msgspec.Struct, frozen=True):
    """A join request that requires operator approval. `member_id` is set once it is issued."""

    approval_id: str
    host: str
    sans: tuple[str, ...]
    csr: bytes
    key_hash: str
    ticket_hash: str
    method: str
    source: str
    words: tuple[str, ...]
    addresses: tuple[str, ...]
    mesh_port: int
    enroll_port: int
    expires_at: UnixSeconds
    invite_id: str
    requested_at: UnixSeconds
    state: ApprovalState
    operator: str
    reason: str
    member_id: str
    replaces: str = ""
    note: str = ""


class TokenRow(msgspec.Struct, frozen=True):
    """An API token. There is no expired state; callers compare `expires_at`."""

    token_id: str
    name: str
    scopes: tuple[str, ...]
    expires_at: UnixSeconds
    created_at: UnixSeconds
    created_by: str
    revoked: bool


class WorkerGrantRow(msgspec.Struct, frozen=True):
    """Authorization for remote renewal workers that run on one member's machine.

    `public_key` is empty until the grant is bound to a CURVE key. `is_ended` means that the grant
    was revoked or its member is no longer active.
    """

    grant_id: str
    member_id: str
    host: str
    public_key: str
    enrolled_at: UnixSeconds
    enrolled_by: str
    is_ended: bool


class GuestRow(msgspec.Struct, frozen=True):
    """A certificate holder that runs no node, and the names granted to it.

    Subdomains of the domains in `below` require an ACME challenge. `host_id` is the member
    that renews it, if any. `revoked_at` is None while it is active. `stamp` is the logical
    timestamp of its creation. `follows_policy` means that a service gets the policy's lifetime
    instead of `lifetime_s`.
    """

    guest_id: str
    label: str
    names: tuple[str, ...]
    use: GuestUse
    lifetime_s: int
    host_id: str
    below: tuple[str, ...]
    created_at: UnixSeconds
    revoked_at: UnixSeconds | None = None
    reason: str = ""
    stamp: str = ""
    follows_policy: bool = False

    @property
    def is_active(self) -> bool:
        return self.revoked_at is None

    @property
    def service(self) -> str:
        return get_service_name(self.label)

    @property
    def is_service(self) -> bool:
        """Whether a member deploys its certificate. Any other guest is a device."""
        return bool(self.host_id)

    @property
    def is_server_of_member(self) -> bool:
        return self.is_service and self.use == "server"


class GuestCertificateRow(msgspec.Struct, frozen=True):
    """A guest certificate.

    `certificate` is DER and `fingerprint` is its hex SHA-256. It is superseded once a later
    certificate covers all its names.
    """

    serial: str
    guest_id: str
    key_hash: str
    names: tuple[str, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    way: str
    state: CertificateState
    certificate: bytes
    fingerprint: str
    file_format: str = ""


class ACMEAccountRow(msgspec.Struct, frozen=True):
    """An ACME account.

    `key` is the thumbprint of `jwk`. `guest_id` is empty until the account is authorized. `source`
    and `client` are the address and the program that registered it.
    """

    account_id: str
    key: str
    jwk: str
    guest_id: str
    source: str
    client: str
    created_at: UnixSeconds
    ended: bool = False
    contact: tuple[str, ...] = ()


class ACMEOrderRow(msgspec.Struct, frozen=True):
    """An ACME order. `serial` is empty until issuance; `not_after` is the requested expiry."""

    order_id: str
    account_id: str
    names: tuple[str, ...]
    created_at: UnixSeconds
    expires_at: UnixSeconds
    not_after: UnixSeconds | None = None
    serial: str = ""
    replaces: str = ""


class RolloverRow(RedactedRepr, msgspec.Struct, frozen=True):
    """A CA rollover.

    `nonce` and `ciphertext` hold the new CA's encrypted issuing key. `sequence` is the row that
    started the rollover. `switched_sequence` is the row from which the new CA signs, or 0 before
    the switch.
    """

    pin: str
    phase: RolloverPhase
    root: bytes
    issuing: bytes
    retiring_pin: str
    retiring_root: bytes
    retiring_issuing: bytes
    nonce: bytes
    ciphertext: bytes
    root_crl: bytes
    started_at: UnixSeconds
    sequence: int
    switched_sequence: int


class JournalRow(msgspec.Struct, frozen=True):
    """One journal entry. `payload` is the canonical encoding of its record."""

    sequence: int
    term: int
    at: UnixSeconds
    node: str
    incarnation: str
    actor: str
    event: str
    payload: bytes
    previous_hash: bytes
    hash: bytes


@with_schema_name("Head")
class JournalHead(msgspec.Struct, frozen=True):
    """The term, sequence number and hex hash of the newest journal row."""

    term: int
    sequence: int
    hash: str


class LeaderLeaseRow(msgspec.Struct, frozen=True):
    """The leader lease as read from the database server.

    `left_ms` is the remaining time by the server's clock, negative once expired. `is_own` means
    that this node is the last holder, even if the lease has expired, so no other node has written
    since. `is_retired` means that the ledger has been moved out of this database.
    """

    host: str
    term: int
    successor: str
    left_ms: int
    is_own: bool
    is_free: bool
    is_retired: bool = False
