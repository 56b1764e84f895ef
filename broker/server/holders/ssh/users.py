"""Operator requests to sign and list SSH certificates."""

import re

from msgspec.structs import replace

from broker.common.certfiles.ssh import NEW_KEY_HINT, parse_public_key
from broker.common.errors import ConflictError, NameNotAllowedError
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.authority.changes.ssh_rollover import get_member_ssh_status_report
from broker.server.authority.names import owners
from broker.server.authority.revocation.limits import require_room
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.engine.core.handler import handler
from broker.server.engine.node.state import NodeState
from broker.server.engine.peers import presence
from broker.server.holders.roster.state import RosterState
from broker.server.holders.ssh import authority
from broker.server.ledger.features.ssh import SSHCertificateRow
from broker.server.rules.pki import ssh_identities
from broker.server.rules.pki.ssh import SSHProfile, sign_ssh_certificate
from broker.wire.certificates.deployments import PROBLEM_STATES, judge_report
from broker.wire.ids import Service
from broker.wire.journal.records.ssh import SSHRevoked, SSHUserCertified
from broker.wire.people import ssh as wire
from broker.wire.people.access import AccessKind
from broker.wire.people.ssh_formats import format_fingerprint
from broker.wire.people.ssh_trust import UNCHECKED, RevokedSSHSerial, SSHHostReport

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
        WithheldError: This is not a renewal, and another primary may exist.
    """
    roster.node.require_active_primary_role()
    label = request.label
    roles = tuple(sorted(set(request.roles)))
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
    owners.check(roster.node, AccessKind.SSH_USER, label, request.person, caller.now)
    # A caretaker may renew, which grants nothing that the other primary has not granted.
    if not earlier or earlier[-1].is_revoked or not {*roles} <= {*earlier[-1].principals}:
        roster.node.require_no_other_primary_possible(caller.now_ms)
    outdated = [r for r in earlier if r.is_valid(caller.now) and not set(r.principals) <= {*roles}]
    if outdated:
        serials = tuple(RevokedSSHSerial(row.serial, row.not_after) for row in outdated)
        require_room(roster.ledger, SSHRevoked("user", label, "", serials=serials), caller.now)
    issuer, pin = authority.prepare_ssh_ca_for_signing(roster, batch, caller, "user")
    period = (UnixSeconds(caller.now - BACKDATE_S), UnixSeconds(caller.now + request.lifetime_s))
    key_id, serial = choose_key_id_and_serial(roster, label, caller.now)
    fields = (serial, roles, *period)
    certificate = sign_ssh_certificate(issuer, key, SSHProfile("user", key_id, *fields))
    batch.append(SSHUserCertified(label, key.key_hash, *fields, pin), request.operator)
    owners.assign(
        roster.ledger, batch, AccessKind.SSH_USER, label, request.person, request.operator
    )
    authority.revoke_outdated_certificates(
        roster, batch, outdated, "a role was removed", request.operator
    )
    row = roster.ledger.list_ssh_certificates_of_holder(key.key_hash)[-1]
    return wire.SSHUserCertificate(
        certificate, _build_ssh_certificate_entry(roster, row, caller), len(outdated)
    )


def choose_key_id_and_serial(roster: RosterState, label: str, now: int) -> tuple[str, str]:
    """Return what identifies a new user certificate, clear of any revocation of its label."""
    revoked = roster.ledger.get_last_ssh_label_revocation(label)
    if revoked is None:
        return label, authority.generate_serial(roster)
    used = (
        revoked.last_serial,
        *(r.serial for r in roster.ledger.list_ssh_user_certificates(label)),
    )
    (random_byte,) = roster.core.random_bytes(1)
    serial = ssh_identities.choose_readmitted_serial(label, now, used, random_byte)
    return ssh_identities.make_readmitted_key_id(label), serial


@handler(by=Service.CONSOLE, reads=True, forward=True)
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
        report=None
        if row.is_revoked or row.usage != "host"
        else _get_current_report(roster.node, row.holder_id, caller.now),
    )


def _get_current_report(node: NodeState, member_id: str, now: UnixSeconds) -> SSHHostReport | None:
    report = get_host_report(node, member_id, now)
    if report is None or presence.has_fresh_reports(node, member_id, now):
        return report
    is_failing = judge_report(report) in PROBLEM_STATES
    return report if is_failing else replace(report, state="unknown", verdict="unknown")


def get_host_report(node: NodeState, member_id: str, now: int) -> SSHHostReport | None:
    """Return a member's SSH report, or None if SSH is disabled there.

    It is `UNCHECKED` for a certified host that has not been heard from, as after a failover.
    """
    is_own = node.membership is not None and member_id == node.membership.member_id
    if is_own or node.presence.get(member_id) is not None:
        return get_member_ssh_status_report(node, member_id)
    certificates = node.ledger.list_ssh_certificates_of_holder(member_id)
    return UNCHECKED if any(row.is_valid(now) for row in certificates) else None
