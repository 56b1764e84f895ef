"""Journal format versions ("fact levels"), which say which releases can read which records.

A node stops replicating at the first record whose tag it does not know, and ignores fields that it
does not know. It therefore reports its level in heartbeats, and the primary writes nothing above
the level of a standby (see `engine.peers.standby_levels`).

A release closes its level by listing the new tags under it. A tag that is not listed has
`OPEN_LEVEL`, which no release reports, so a new record is gated without being declared.
`tests/broker/wire/test_fact_levels.py` pins the closed levels.
"""

from broker.wire.codec import decode_journal_record
from broker.wire.journal.facts import AnyFact, RecordMergedFromFormerPrimary

BASE_LEVEL = 1
"""The first release."""
GUESTS_LEVEL = 2
"""The release that added guests, ACME and cross-signing. It does not report its level."""
SSH_LEVEL = 3
"""The release that added SSH certificates, guest probes and `ca reissue`."""
LOGIN_LEVEL = 4
"""The release that added sign-in, shared settings, forwarding and reusable invites."""
ROOT_KEY_LEVEL = 5
"""The release that added the shared root key, shared names and hosts' duties."""
OWNERS_LEVEL = 6
"""The release that added owners, replaced kits and members' copies of the backup."""
REPORTERS_LEVEL = 7
"""The release that added reporters and the renewal of a service from the dashboard."""
SITE_LISTS_LEVEL = 8
"""The release that added the sites' lists, hosts' domains and the owner in an invite."""
CURRENT_LEVEL = 8
"""The level that this code reports. Closing it does not raise it; the next new record does."""

_RELEASED_TAGS = {
    BASE_LEVEL: """
        action.refused approval.denied approval.expired approval.granted approval.pending
        audit.broken auth.failed backup.created backup.restored ca.half_given ca.locked
        ca.rollover_aborted ca.rollover_finished ca.rollover_retired ca.rollover_started
        ca.slot_added ca.slot_removed ca.unlock_failed ca.unlocked certificate.issued
        certificate.renewal_failed certificate.renewed certificate.served enrollment.closed
        enrollment.opened failover.confirmed failover.demoted failover.promoted
        invite.created invite.revoked invite.used join.refused member.joined member.moved
        member.reinstated member.renamed member.revoked merge.adopted merge.conflict
        merge.reviewed mesh.created mesh.destroyed policy.changed standby.nominated
        standby.ready standby.removed token.created token.revoked totp.rotated
        totp.step_used worker.bound worker.enrolled worker.revoked
    """,
    GUESTS_LEVEL: """
        acme.account_bound acme.account_ended acme.authorized acme.key_changed acme.ordered
        acme.refused ca.vouched guest.certified guest.changed guest.created guest.revoked
    """,
    SSH_LEVEL: """
        acme.contact_changed certificate.revoked guest.probes_changed guest.served
        ssh.authority_published ssh.host_certified ssh.revoked ssh.user_certified
    """,
    LOGIN_LEVEL: """
        certificate.renewal_requested dashboard.granted dashboard.withdrawn invite.reusable_created
        login.blocked login.configured login.disabled login.registered login.unblocked login.used
        request.forwarded settings.shared ssh.authority_retired ssh.host_keys_proven
        ssh.label_revoked
    """,
    ROOT_KEY_LEVEL: "ca.root_key_declined ca.root_key_shared member.duties_changed",
    OWNERS_LEVEL: "access.ended access.owner_set backup.copies_set ca.kit_replaced",
    REPORTERS_LEVEL: "notify.reporters_set notify.targets_lent service.renewal_requested",
    SITE_LISTS_LEVEL: """
        domain.granted domain.name_taken grant.withdrawn site.granted site.list_created
    """,
}
_TAG_LEVELS = {tag: level for level, tags in _RELEASED_TAGS.items() for tag in tags.split()}
OPEN_LEVEL = max(_RELEASED_TAGS) + 1

FIELD_LEVELS: dict[str, dict[str, int]] = {
    "mesh.created": {"crl_url": SSH_LEVEL, "host_domain": LOGIN_LEVEL},
    "policy.changed": {"crl_url": SSH_LEVEL, "host_domain": LOGIN_LEVEL},
    "invite.created": {
        "parent": LOGIN_LEVEL,
        "person": SITE_LISTS_LEVEL,
        "below": SITE_LISTS_LEVEL,
    },
    "invite.reusable_created": {"person": SITE_LISTS_LEVEL},
    "guest.probes_changed": {"has_new_schemes": LOGIN_LEVEL},
    "guest.created": {"shared": ROOT_KEY_LEVEL, "has_host_in_label": ROOT_KEY_LEVEL},
    "guest.changed": {"shared": ROOT_KEY_LEVEL},
    "login.configured": {"has_provider_options": ROOT_KEY_LEVEL},
}
"""By tag, the fields added to a released record that a standby must not ignore, with their levels.

A field counts only in records where it is set, so its default must be empty, zero or false.
"""


def get_level_for_tag(tag: str) -> int:
    """Return the journal format version that a node needs to replicate records with this tag."""
    return _TAG_LEVELS.get(tag, OPEN_LEVEL)


def get_level_for_type(record: type[AnyFact], field: str = "") -> int:
    """Return the level that a type of record needs, or with `field` set (see `FIELD_LEVELS`)."""
    tag = str(record.__struct_config__.tag)
    return FIELD_LEVELS[tag][field] if field else get_level_for_tag(tag)


def get_format_level_for_record(fact: AnyFact) -> int:
    """Return the journal format version that a node needs to apply every field of this record."""
    if isinstance(fact, RecordMergedFromFormerPrimary):
        return get_format_level_for_record(decode_journal_record(fact.payload))
    tag = str(fact.__struct_config__.tag)
    level = get_level_for_tag(tag)
    for field, field_level in FIELD_LEVELS.get(tag, {}).items():
        if getattr(fact, field):
            level = max(level, field_level)
    return level


def infer_node_level(reported: int, *, has_guests_release_field: bool) -> int:
    """Return the journal format version that a node reported, or infer it for an old release.

    Releases that report none are told apart by the fields that they send.
    """
    return reported or (GUESTS_LEVEL if has_guests_release_field else BASE_LEVEL)
