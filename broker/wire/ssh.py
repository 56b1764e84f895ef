"""Messages about SSH certificates."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body, Reply, Request
from broker.wire.policy import LifetimeS
from broker.wire.roster import AuthenticatedPeer
from broker.wire.ssh_trust import KeyHash, OpenSSHLine, SSHHostReport, SSHTrust, SSHUsage

USER_LIFETIME_S = 90 * 86_400
ROLES_MAX = 32
NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}"
"""Matches a label, role or account. None of these characters is special to OpenSSH."""

Roles = Annotated[tuple[ids.Text, ...], Meta(min_length=1, max_length=ROLES_MAX)]


class GetSSHTrust(Request, frozen=True, tag="get-ssh-trust"):
    """Get the SSH CA keys and all SSH revocations that this node has seen."""


class SSHTrustView(Reply, frozen=True, tag="ssh-trust-view"):
    """This node's SSH trust data, with the pin and version of its bundle (empty and 0 if none)."""

    trust: SSHTrust
    pin: ids.Hex
    term: ids.Term
    bundle_sequence: ids.Sequence


class SSHHostKeyBody(Body, frozen=True):
    """Body of POST /v1/ssh/host."""

    public_key: OpenSSHLine
    served_serial: ids.Hex = ""


class CertifySSHHost(Request, frozen=True, tag="certify-ssh-host"):
    """Get the certificate for a member's host key. The CA issues a new one only if one is due.

    A member without an SSH server sends no key, which only has the CA publish its SSH keys.
    `served_serial` confirms a deployment, after which outdated certificates are revoked.
    """

    public_key: OpenSSHLine
    served_serial: ids.Hex = ""
    peer: AuthenticatedPeer | None = None


class SSHHostCertificate(Reply, frozen=True, tag="ssh-host-certificate"):
    """A host certificate. `needs_confirmation` asks the member to report once it is served."""

    certificate: OpenSSHLine
    needs_confirmation: bool = False


class SignSSHUserKeyBody(Body, frozen=True):
    """Body of POST /v1/ssh/sign."""

    label: ids.Host
    public_key: OpenSSHLine
    roles: Roles
    lifetime_s: LifetimeS = USER_LIFETIME_S


class SignSSHUserKey(Request, frozen=True, tag="sign-ssh-user-key"):
    """Certify a user's key. Its earlier certificates with other roles are revoked."""

    label: ids.Host
    public_key: OpenSSHLine
    roles: Roles
    lifetime_s: LifetimeS
    operator: ids.Text


class SSHCertificateEntry(Body, frozen=True):
    """The newest certificate of a host or of a user's key.

    `principals` are a host's names or a user's roles. `report` is the host's latest report, or null
    for a user and for a host on which SSH is disabled.
    """

    usage: SSHUsage
    label: ids.Host
    fingerprint: ids.Text
    serial: ids.Hex
    principals: tuple[ids.Text, ...]
    not_after: ids.UnixSeconds
    state: Literal["active", "expired", "revoked"]
    report: SSHHostReport | None = None


class SSHUserCertificate(Reply, frozen=True, tag="ssh-user-certificate"):
    """A new user certificate, and the number of earlier ones that it made the CA revoke."""

    certificate: OpenSSHLine
    entry: SSHCertificateEntry
    revoked: ids.Count = 0


class ListSSHCertificates(Request, frozen=True, tag="list-ssh-certificates"):
    """List SSH certificates, starting after the cursor `after`."""

    after: ids.Count = 0


class SSHCertificatesView(Reply, frozen=True, tag="ssh-certificates-view"):
    """A page of SSH certificates; `next_after` is 0 on the last one."""

    certificates: tuple[SSHCertificateEntry, ...]
    next_after: ids.Count = 0


class RevokeSSHUserBody(Body, frozen=True):
    """Body of POST /v1/ssh/revoke. Exactly one of `label` and `key_hash` must be set."""

    label: ids.Text = ""
    key_hash: KeyHash | None = None
    reason: ids.Text = ""
    dry_run: bool = False


class RevokeSSHUser(Request, frozen=True, tag="revoke-ssh-user"):
    """Permanently revoke all user keys with a label, or one key. Idempotent."""

    label: ids.Text
    key_hash: KeyHash | None
    reason: ids.Text
    dry_run: bool
    operator: ids.Text


class SSHRevocationAnswer(Reply, frozen=True, tag="ssh-revocation-answer"):
    """Revoked user keys, and how many of the hosts that accept user certificates enforce that.

    `lacking` lists online hosts that do not enforce it yet, and `away` offline ones, up to 200
    each. `already` means that all keys had been revoked before.
    """

    fingerprints: tuple[ids.Text, ...]
    already: bool
    enforced_by: ids.Count
    lacking: tuple[ids.Host, ...]
    away: tuple[ids.Host, ...]
