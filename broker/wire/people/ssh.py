"""Messages about SSH certificates."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.policy import LifetimeS
from broker.wire.base import Body, Reply, Request
from broker.wire.command_spans import Commands, Marked
from broker.wire.hosts.roster import AuthenticatedPeer
from broker.wire.people import ssh_trust
from broker.wire.people.access import Person

USER_LIFETIME_S = 90 * 86_400
USER_LIFETIME_S_MAX = 366 * 86_400
ROLES_MAX = 32
NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}"
"""Matches a label, role or account. None of these characters is special to OpenSSH."""

Roles = Annotated[tuple[ids.Text, ...], Meta(min_length=1, max_length=ROLES_MAX)]


@endpoint(
    "GET /v1/ssh/trust", "Get the SSH CA keys and the revoked SSH keys and serials.", scope="read"
)
class GetSSHTrust(APIRequest["SSHTrustView"], frozen=True, tag="get-ssh-trust"):
    """Get the SSH CA keys and all SSH revocations that this node has seen."""


class SSHTrustView(Reply, frozen=True, tag="ssh-trust-view"):
    """This node's SSH trust data, with the pin and version of its bundle (empty and 0 if none).

    `proof_subject` is what this node's host keys sign to prove that they are its own.
    `ssh_pins` names the mesh's CAs that have had SSH keys, including replaced ones. `replaced` has
    the keys of those that hosts no longer trust. Only a key holder knows them. `doubt` says why
    all of this may be out of date. It is advisory on a primary that only lacks contact with the
    other key holders.
    """

    trust: ssh_trust.SSHTrust
    pin: ids.Hex
    term: ids.Term
    bundle_sequence: ids.Sequence
    proof_subject: ids.Text = ""
    ssh_pins: tuple[ids.Hex, ...] = ()
    replaced: tuple[ssh_trust.SSHAuthority, ...] = ()
    doubt: ids.Text = ""
    is_doubt_advisory: bool = False

    def list_replaced_pins(self) -> list[str]:
        """Return the pins of the CAs that have had SSH keys, and that hosts no longer trust."""
        trusted = {self.pin, *(ca.pin for ca in self.trust.anchors.authorities)}
        return [pin for pin in self.ssh_pins if pin not in trusted]

    def list_mesh_pins(self) -> set[str]:
        """Return the pins of all CAs, current or replaced, that are known to be this mesh's."""
        return {self.pin, *self.ssh_pins, *(ca.pin for ca in self.trust.anchors.authorities)}


class SSHHostKeyBody(Body, frozen=True):
    """Body of POST /v1/ssh/host."""

    public_key: ssh_trust.OpenSSHLine
    served_serial: ids.Hex = ""
    proofs: ssh_trust.SSHHostKeyProofs = ()


class CertifySSHHost(SSHHostKeyBody, Request, frozen=True, kw_only=True, tag="certify-ssh-host"):
    """Get the certificate for a member's host key. The CA issues a new one only if one is due.

    A member without an SSH server sends no key, which only has the CA publish its SSH keys.
    `served_serial` confirms a deployment, after which outdated certificates are revoked.
    `proofs` cover all of sshd's host keys. Only a proven key is revoked along with the member.
    """

    peer: AuthenticatedPeer | None = None


class SSHHostCertificate(Reply, frozen=True, tag="ssh-host-certificate"):
    """A host certificate. `needs_confirmation` asks the member to report once it is served."""

    certificate: ssh_trust.OpenSSHLine
    needs_confirmation: bool = False


@endpoint("POST /v1/ssh/sign", "Certify a user's SSH key for some roles.", scope="uid")
class SignSSHUserKey(APIRequest["SSHUserCertificate"], frozen=True, tag="sign-ssh-user-key"):
    """Certify a user's key. Its earlier certificates with other roles are revoked."""

    label: ids.Host
    public_key: ssh_trust.OpenSSHLine
    roles: Roles
    lifetime_s: LifetimeS = USER_LIFETIME_S
    operator: ids.Text = ""
    person: Person = ""


class SSHCertificateEntry(Body, frozen=True):
    """The newest certificate of a host or of a user's key.

    `principals` are a host's names or a user's roles. `report` is the host's latest report, or null
    for a user and for a host on which SSH is disabled.
    """

    usage: ssh_trust.SSHUsage
    label: ids.Host
    fingerprint: ids.Text
    serial: ids.Hex
    principals: tuple[ids.Text, ...]
    not_after: ids.UnixSeconds
    state: Literal["active", "expired", "revoked"]
    report: ssh_trust.SSHHostReport | None = None


class SSHUserCertificate(Reply, frozen=True, tag="ssh-user-certificate"):
    """A new user certificate, and the number of earlier ones that it made the CA revoke."""

    certificate: ssh_trust.OpenSSHLine
    entry: SSHCertificateEntry
    revoked: ids.Count = 0


class ListSSHCertificates(Request, frozen=True, tag="list-ssh-certificates"):
    """List SSH certificates, starting after the cursor `after`."""

    after: ids.Count = 0


class SSHCertificatesView(Reply, frozen=True, tag="ssh-certificates-view"):
    """A page of SSH certificates; `next_after` is 0 on the last one."""

    certificates: tuple[SSHCertificateEntry, ...]
    next_after: ids.Count = 0


@endpoint(
    "POST /v1/ssh/revoke",
    "Permanently revoke an SSH user or key, and report which hosts enforce that.",
    scope="uid",
)
class RevokeSSHUser(APIRequest["SSHRevocationAnswer"], frozen=True, tag="revoke-ssh-user"):
    """Permanently revoke a label's certificates and keys, or one key. Idempotent.

    Exactly one of `label` and `key_hash` must be set. `force` accepts a label that the ledger does
    not know. `host_key` says that `key_hash` is that of a host key.
    """

    label: ids.Text = ""
    key_hash: ssh_trust.KeyHash | None = None
    reason: ids.Text = ""
    dry_run: bool = False
    operator: ids.Text = ""
    force: bool = False
    host_key: bool = False


class SSHRevocationAnswer(Reply, frozen=True, tag="ssh-revocation-answer"):
    """Revoked keys, and how many of the hosts that accept user certificates enforce that.

    The other hosts are named, up to 200 of each kind. Those in `lacking` are online but do not have
    the revocation yet, and those in `away` are offline. In `ignoring`, sshd does not check our
    list, and in `unverified` it is not known whether it does.

    `already` means that all of it had been revoked before. `covers_keys` says that the hosts' lists
    have the keys, and `covers_label` that they also end the label's unrecorded certificates;
    `obstacle` says why not. `restored_at` is set if the ledger may have lost some of the keys.
    `blocked` names the person who can no longer sign in, because the label is theirs. `cloned` is
    as in `EnforcementView`.
    """

    fingerprints: tuple[ids.Text, ...]
    already: bool
    enforced_by: ids.Count
    lacking: tuple[ids.Host, ...]
    away: tuple[ids.Host, ...]
    unverified: tuple[ids.Host, ...] = ()
    ignoring: tuple[ids.Host, ...] = ()
    covers_keys: bool = True
    covers_label: bool = False
    obstacle: ids.Text = ""
    restored_at: ids.UnixSeconds | None = None
    blocked: ids.Text = ""
    cloned: tuple[ids.Host, ...] = ()
    obstacle_commands: Commands = None

    marked_obstacle = Marked("obstacle")


@endpoint(
    "POST /v1/ssh/revoke-ca",
    "Permanently revoke the SSH keys of replaced CAs. Supports dry_run.",
    scope="uid",
)
class RevokeSSHCA(APIRequest["SSHCARevocationAnswer"], frozen=True, tag="revoke-ssh-ca"):
    """Permanently revoke the SSH keys of every CA that was replaced. Idempotent.

    `current` also revokes the user CA key that is in use.
    """

    current: bool = False
    reason: ids.Text = ""
    dry_run: bool = False
    operator: ids.Text = ""


class SSHCARevocationAnswer(Reply, frozen=True, tag="ssh-ca-revocation-answer"):
    """Revoked SSH CA keys.

    `holders` are the users and hosts whose newest certificate ends with this request. `stranded`
    are the hosts that trust no other user CA, where no certificate can log in afterward.
    """

    revocation: SSHRevocationAnswer
    holders: tuple[ids.Host, ...]
    stranded: tuple[ids.Host, ...]
