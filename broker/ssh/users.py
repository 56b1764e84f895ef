"""Operator requests to sign, list and revoke SSH certificates."""

import re

from broker.authority.ssh_rollover import get_member_ssh_status_report
from broker.certfiles.ssh import NEW_KEY_HINT, parse_public_key
from broker.core.batch import Batch
from broker.core.caller import Caller
from broker.core.handler import handler
from broker.errors import ConflictError, MalformedMessageError, NameNotAllowedError, NotFoundError
from broker.ledger.ssh import SSHCertificateRow
from broker.node.logic.revocations import BUNDLE_OTHERS_MAX
from broker.node.presence import compute_possibly_online_timeout_s
from broker.pki.ssh import SSHProfile, sign_ssh_certificate
from broker.policy.renewal_schedule import BACKDATE_S
from broker.roster.members import HOSTS_MAX
from broker.roster.state import RosterState
from broker.ssh.authority import (
    generate_ssh_certificate_serial,
    prepare_ssh_ca_for_signing,
    record_ssh_revocation,
    revoke_outdated_ssh_certificates,
)
from broker.units import UnixSeconds
from broker.wire import ssh as wire
from broker.wire.facts_ssh import SSHRevoked, SSHUserCertified
from broker.wire.ids import Service
from broker.wire.ssh_formats import format_fingerprint

PAGE_MAX = 40
"""A host certificate can have 16 KB of names, and a reply must stay below 1 MiB."""


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def sign_ssh_user_key(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.SignSSHUserKey
) -> wire.SSHUserCertificate:
    """Certify a user's key, and revoke its earlier certificates if they grant a removed role.

    Raises:
        FileRejectedError: The key is malformed or weak.
        NameNotAllowedError: The label or a role is invalid.
        ConflictError: The key is revoked or has another label.
        WithheldError: Another primary may exist.
    """
    roster.node.require_active_primary_role()
    roster.node.require_no_other_primary_possible(caller.now_ms)
    label, roles = request.label, tuple(sorted(set(request.roles)))
    for name in (label, *roles):
        if not re.fullmatch(wire.NAME_PATTERN, name):
            raise NameNotAllowedError(
                f"{name[:80]!r} is not a valid label or role",
                hint="use up to 64 letters, digits and _ . @ -, starting with a letter or digit",
            )
    key = parse_public_key(request.public_key, "the key")
    if roster.ledger.is_ssh_key_revoked("user", key.key_hash):
        raise ConflictError("this key is permanently revoked", hint=NEW_KEY_HINT)
    earlier = roster.ledger.list_ssh_certificates_of_holder(key.key_hash)
    if earlier and all(row.label != label for row in earlier):
        raise ConflictError(
            f"this key already has the label {earlier[-1].label}",
            hint=f"use that label, or {NEW_KEY_HINT}",
        )
    outdated = [r for r in earlier if r.is_valid(caller.now) and not set(r.principals) <= {*roles}]
    if outdated:
        listed = roster.ledger.list_ssh_revocations("user", caller.now).serials
        _check_bundle_ssh_revocation_limit(len(listed) + len(outdated), "certificates")
    issuer, pin = prepare_ssh_ca_for_signing(roster, batch, caller)
    period = (UnixSeconds(caller.now - BACKDATE_S), UnixSeconds(caller.now + request.lifetime_s))
    fields = (generate_ssh_certificate_serial(roster), roles, *period)
    certificate = sign_ssh_certificate(issuer, key, SSHProfile("user", label, *fields))
    batch.append(SSHUserCertified(label, key.key_hash, *fields, pin), request.operator)
    revoke_outdated_ssh_certificates(
        roster, batch, outdated, "a role was removed", request.operator
    )
    row = roster.ledger.list_ssh_certificates_of_holder(key.key_hash)[-1]
    return wire.SSHUserCertificate(
        certificate, _build_ssh_certificate_entry(roster, row, caller), len(outdated)
    )


@handler(by=Service.CONSOLE, reads=True)
def list_ssh_certificates(
    roster: RosterState, _batch: Batch, caller: Caller, request: wire.ListSSHCertificates
) -> wire.SSHCertificatesView:
    """Return a page of the newest certificates of hosts and user keys."""
    roster.node.require_key_holder_role()
    rows = roster.ledger.list_current_ssh_certificates(request.after, PAGE_MAX)
    entries = tuple(_build_ssh_certificate_entry(roster, row, caller) for row in rows)
    return wire.SSHCertificatesView(entries, rows[-1].sequence if len(rows) == PAGE_MAX else 0)


def _build_ssh_certificate_entry(
    roster: RosterState, row: SSHCertificateRow, caller: Caller
) -> wire.SSHCertificateEntry:
    return wire.SSHCertificateEntry(
        usage=row.usage,
        label=row.label,
        fingerprint=format_fingerprint(row.key_hash),
        serial=row.serial,
        principals=row.principals,
        not_after=row.not_after,
        state="revoked" if row.is_revoked else "active" if row.is_valid(caller.now) else "expired",
        report=None if row.is_revoked else get_member_ssh_status_report(roster.node, row.holder_id),
    )


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def revoke_ssh_user(
    roster: RosterState, batch: Batch, caller: Caller, request: wire.RevokeSSHUser
) -> wire.SSHRevocationAnswer:
    """Permanently revoke user keys, and report which hosts enforce that.

    Raises:
        NotFoundError: No user key has this label.
        ConflictError: The trust bundle cannot list any more revoked keys.
    """
    roster.node.require_active_primary_role()
    ledger, keys = roster.ledger, _find_keys_to_revoke(roster, request)
    new = tuple(key for key in keys if not ledger.is_ssh_key_revoked("user", key))
    if new:
        listed = ledger.list_ssh_revocations("user", caller.now).keys
        _check_bundle_ssh_revocation_limit(len(listed) + len(new), "keys")
    if new and not request.dry_run:
        known = ledger.list_ssh_certificates_of_holder(new[0])
        label = request.label or (known[-1].label if known else format_fingerprint(new[0]))
        fact = SSHRevoked("user", label, request.reason, new)
        record_ssh_revocation(roster, batch, fact, request.operator)
    version = (
        ledger.term,
        ledger.get_last_bundle_change_sequence() + (request.dry_run and bool(new)),
    )
    fingerprints = tuple(map(format_fingerprint, keys))
    return wire.SSHRevocationAnswer(
        fingerprints, not new, *_summarize_krl_enforcement(roster, version, caller)
    )


def _find_keys_to_revoke(roster: RosterState, request: wire.RevokeSSHUser) -> tuple[str, ...]:
    ledger = roster.ledger
    if bool(request.label) == bool(request.key_hash):
        raise MalformedMessageError("specify either a label or a key")
    if request.key_hash:
        return (request.key_hash,)
    rows = ledger.list_ssh_user_certificates(request.label)
    if not rows:
        is_member = ledger.member_by_host(request.label) is not None
        raise NotFoundError(
            f"no SSH user key has the label {request.label[:80]!r}",
            hint=f"to revoke the host and its keys: certmesh member revoke {request.label}"
            if is_member
            else "see certmesh ssh list, or name the key: certmesh ssh revoke --key FILE",
        )
    return tuple(dict.fromkeys(row.key_hash for row in rows))


def _check_bundle_ssh_revocation_limit(count: int, what: str) -> None:
    if count > BUNDLE_OTHERS_MAX:
        raise ConflictError(
            f"the trust bundle cannot list more than {BUNDLE_OTHERS_MAX} revoked SSH user {what}",
            hint="stop accepting the role on the hosts (certmesh ssh enable --allow), and sign "
            "the other users' keys for a new role",
        )


def _summarize_krl_enforcement(
    roster: RosterState, version: tuple[int, int], caller: Caller
) -> tuple[int, tuple[str, ...], tuple[str, ...]]:
    """Report which SSH hosts have a key revocation list (KRL) at least as new as `version`.

    `version` is (term, sequence). Only hosts that accept user certificates count.

    Returns:
        The number of hosts that are up to date, then the outdated hosts that are online, then those
        that are offline. A host with a valid certificate but no report, as after a restore, counts
        as offline.
    """
    node, enforcing, online, offline = roster.node, 0, list[str](), list[str]()
    online_since = caller.now - compute_possibly_online_timeout_s(node)
    for member_id, host in roster.ledger.list_active_member_ids_and_hosts():
        report, presence = (
            get_member_ssh_status_report(node, member_id),
            node.presence.get(member_id),
        )
        if report is None:
            rows = roster.ledger.list_ssh_certificates_of_holder(member_id)
            if any(row.is_valid(caller.now) for row in rows):
                offline.append(host)
            continue
        if not report.accepts_users:
            continue
        if (report.krl_term, report.krl_sequence) >= version:
            enforcing += 1
        elif host == node.host or (presence is not None and presence.seen_at >= online_since):
            online.append(host)
        else:
            offline.append(host)
    return enforcing, tuple(sorted(online)[:HOSTS_MAX]), tuple(sorted(offline)[:HOSTS_MAX])
