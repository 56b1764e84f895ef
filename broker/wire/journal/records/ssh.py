"""Journal records about SSH certificates."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Host, Text, UnixSeconds
from broker.wire.people import ssh_trust


class SSHAuthorityPublished(JournalRecord, frozen=True, tag="ssh.authority_published"):
    """The SSH CA keys of the CA `pin` were added to the trust bundle."""

    pin: Hex
    host_ca: ssh_trust.CAPublicKey
    user_ca: ssh_trust.CAPublicKey


class SSHHostCertified(JournalRecord, frozen=True, tag="ssh.host_certified"):
    """A member's SSH host key was certified by the CA `pin`."""

    member_id: Hex
    host: Host
    key_hash: ssh_trust.KeyHash
    serial: ssh_trust.Serial
    principals: tuple[Text, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    pin: Hex
    certificate: ssh_trust.OpenSSHLine


class SSHUserCertified(JournalRecord, frozen=True, tag="ssh.user_certified"):
    """A user's SSH key was certified for some roles by the CA `pin`."""

    label: Host
    key_hash: ssh_trust.KeyHash
    serial: ssh_trust.Serial
    roles: tuple[Text, ...]
    not_before: UnixSeconds
    not_after: UnixSeconds
    pin: Hex


class SSHRevoked(JournalRecord, frozen=True, tag="ssh.revoked"):
    """SSH keys were permanently revoked, or single certificates until they expire."""

    usage: ssh_trust.SSHUsage
    label: Text
    reason: Text
    keys: tuple[ssh_trust.KeyHash, ...] = ()
    serials: tuple[ssh_trust.RevokedSSHSerial, ...] = ()


class SSHLabelRevoked(JournalRecord, frozen=True, tag="ssh.label_revoked"):
    """Every user certificate signed for a label so far was revoked, whether recorded or not.

    See `rules.pki.ssh_identities` for `last_serial`. `recovered` is set if this record repeats one
    that the journal had lost.
    """

    label: Host
    last_serial: ssh_trust.Serial
    reason: Text
    recovered: bool = False


class SSHHostKeysProven(JournalRecord, frozen=True, tag="ssh.host_keys_proven"):
    """A member proved that it has these host keys, so they are revoked if it is."""

    member_id: Hex
    host: Host
    keys: tuple[ssh_trust.KeyHash, ...]


class SSHAuthorityRetired(JournalRecord, frozen=True, tag="ssh.authority_retired"):
    """The SSH CA keys of the replaced CA `pin` were no longer needed and left the trust bundle."""

    pin: Hex
