"""Journal records about SSH certificates."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Host, Text, UnixSeconds
from broker.wire.ssh_trust import (
    CAPublicKey,
    KeyHash,
    OpenSSHLine,
    RevokedSSHSerial,
    Serial,
    SSHUsage,
)


class SSHAuthorityPublished(JournalRecord, frozen=True, tag="ssh.authority_published"):
    """The SSH CA keys of the CA `pin` were added to the trust bundle."""

    pin: Hex
    host_ca: CAPublicKey
    user_ca: CAPublicKey


class SSHHostCertified(JournalRecord, frozen=True, tag="ssh.host_certified"):
    """A member's SSH host key was certified by the CA `pin`."""

    member_id: Hex
    host: Host
    key_hash: KeyHash
    serial: Serial
    principals: tuple[Text, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    pin: Hex
    certificate: OpenSSHLine


class SSHUserCertified(JournalRecord, frozen=True, tag="ssh.user_certified"):
    """A user's SSH key was certified for some roles by the CA `pin`."""

    label: Host
    key_hash: KeyHash
    serial: Serial
    roles: tuple[Text, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    pin: Hex


class SSHRevoked(JournalRecord, frozen=True, tag="ssh.revoked"):
    """SSH keys were permanently revoked, or single certificates until they expire."""

    usage: SSHUsage
    label: Text
    reason: Text
    keys: tuple[KeyHash, ...] = ()
    serials: tuple[RevokedSSHSerial, ...] = ()
