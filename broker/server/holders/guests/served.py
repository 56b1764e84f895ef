"""Classify the certificate that a guest serves: see `PROBE_STATES`.

Only the identity of a certificate and the fault in its chain are journaled. Its state is derived on
every read, so it follows renewals, revocations and expiry without another check.
"""

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from cryptography import x509
from msgspec.structs import replace

from broker.common.certfiles import chain_check
from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.settings.probe_target import choose_server_name
from broker.common.text import replace_unprintable, truncate
from broker.common.units import BACKDATE_S, UnixSeconds
from broker.server.authority.signing.trust import read_trust_anchors_from_ledger
from broker.server.engine.peers.presence import is_offline
from broker.server.holders.guests.state import GuestState, ProbeTargetScheduleEntry
from broker.server.holders.renewal_scheduling import deployed_certificates
from broker.server.ledger.features.guest_probes import GuestProbeRow
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow
from broker.server.rules.pki.chain import (
    check_issued_by,
    get_subject_key_identifier,
    parse_der_certificate,
)
from broker.wire.certificates.guests import PROBE_PROBLEMS, PROBE_STATES, GuestProbe
from broker.wire.journal.records.guests import GuestCertificateObserved
from broker.wire.processes.work import PresentedChain

STALE_GRACE_S = 86_400
ACME_STALE_GRACE_S = 3_600
"""How long a new certificate may take to be installed, by hand or by an ACME client."""
SUBJECT_LENGTH_MAX = 120
REMARK_LENGTH_MAX = 600


class ServedChain(NamedTuple):
    """The journal record for a chain that a target presented, its state, and any remark."""

    record: GuestCertificateObserved
    state: str
    remark: str = ""


def choose_worst_observation(
    guests: GuestState,
    guest: GuestRow,
    last: GuestProbeRow,
    chains: Sequence[PresentedChain],
    now: UnixSeconds,
) -> ServedChain:
    """Judge the chains that a target presented, and return the worst.

    A device may keep a foreign certificate for clients that insist on another key type, such as its
    factory certificate. That is only remarked on.
    """
    anchors = read_trust_anchors_from_ledger(guests.authority)
    roots = anchors.all if anchors else ()
    has_several_addresses = len({chain.address for chain in chains if not chain.path}) > 1
    judged = []
    remarks = []
    for chain in chains:
        audience = f" to {chain.key_type} clients" if chain.key_type else ""
        audience += f" at {chain.address}" if has_several_addresses else ""
        audience = f" for {chain.path}" if chain.path else audience
        record = build_observed_certificate_record(guests, guest, last, chain.certificates[0])
        if record.serial and roots:
            if problem := chain_check.find_chain_problem(chain.certificates, roots, now):
                record = replace(record, subject=problem.detail)
            elif chain_check.lacks_cross_certificate(chain.certificates, roots, now):
                remarks.append(chain_check.MISSING_CROSS_CERTIFICATE)
        state = get_last_observed_certificate_state(guests.ledger, guest.guest_id, record, now)
        if state == "foreign" and chain.key_type:
            remarks.append(f"it also serves a foreign certificate{audience}: {record.subject}")
        else:
            where = f"served{audience}" if audience and state != "served" else ""
            judged.append(ServedChain(record, state, where))
    # The fingerprint breaks ties, so that the order of the addresses causes no journal row.
    worst = max(judged, key=lambda each: (PROBE_STATES.index(each.state), each.record.fingerprint))
    remark = "; ".join(filter(None, dict.fromkeys((worst.remark, *remarks))))
    return worst._replace(remark=truncate(remark, REMARK_LENGTH_MAX))


def build_observed_certificate_record(
    guests: GuestState, guest: GuestRow, last: GuestProbeRow, der: bytes
) -> GuestCertificateObserved:
    """Build the journal record for the untrusted certificate that a target presented.

    It is the guest's own if our CA signed it for this guest ID, whether or not the ledger has it.
    A copied serial number proves nothing.
    """
    identity = (guest.guest_id, guest.label, last.target, hashlib.sha256(der).hexdigest())
    subject = "unreadable"
    try:
        leaf = x509.load_der_x509_certificate(der)
        subject = truncate(replace_unprintable(leaf.subject.rfc4514_string()), SUBJECT_LENGTH_MAX)
        ids = leaf.subject.get_attributes_for_oid(x509.NameOID.SERIAL_NUMBER)
        is_for_guest = [attribute.value for attribute in ids] == [guest.guest_id]
        if is_for_guest and (key_id := _find_issuer_key_id(guests, leaf, der)):
            return GuestCertificateObserved(
                *identity,
                serial=f"{leaf.serial_number:x}",
                not_before=UnixSeconds(int(leaf.not_valid_before_utc.timestamp())),
                not_after=UnixSeconds(int(leaf.not_valid_after_utc.timestamp())),
                issuer_key_id=key_id.hex(),
                was_own=True,
            )
    except PARSE_ERRORS:
        pass
    return GuestCertificateObserved(*identity, subject=subject, was_own=bool(last.was_own))


def _find_issuer_key_id(guests: GuestState, leaf: x509.Certificate, der: bytes) -> bytes:
    """Return the key identifier of the issuing CA, or b"" if it is not one of ours."""
    known = guests.ledger.get_guest_certificate(f"{leaf.serial_number:x}")
    if known is not None and known.certificate == der:
        extension = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        return extension.value.key_identifier or b""
    vault = guests.authority.keys.vault
    rollover = guests.node.rollover()
    for issuing in (vault and vault.issuing, rollover and rollover.retiring_issuing):
        if issuing:
            try:
                check_issued_by(leaf, parse_der_certificate(issuing))
            except ValueError:
                continue
            return get_subject_key_identifier(issuing)
    return b""


def get_last_observed_certificate_state(
    ledger: Ledger, guest_id: str, row: GuestProbeRow | GuestCertificateObserved, now: UnixSeconds
) -> str:
    """Return the state of the certificate last seen at a target, even if it is down now."""
    if not row.serial:
        return "foreign" if row.fingerprint else "unverified"
    known = ledger.find_certificate(row.serial)
    if known is not None and known.state == "revoked":
        return "revoked"
    if row.not_after < now:
        return "expired"
    if row.subject:
        return "untrusted"
    if known is not None:
        return "served" if known.state == "active" else "stale"
    return (
        "stale"
        if row.not_before < get_latest_cert_issue_time_and_method(ledger, guest_id)[0]
        else "served"
    )


def get_latest_cert_issue_time_and_method(ledger: Ledger, guest_id: str) -> tuple[int, str]:
    """Return the `not_before` and request method (e.g. `acme`) of a guest's newest certificate."""
    newest = ledger.guest_certificates(guest_id, 1)
    return (newest[0].not_before, newest[0].way) if newest else (0, "")


def get_probe_state_if_alert_is_due(
    ledger: Ledger, guest_id: str, row: GuestProbeRow, now: UnixSeconds
) -> str:
    """Return what is wrong with the certificate at a probed address, or "" if no alert is due."""
    state = get_last_observed_certificate_state(ledger, guest_id, row, now)
    if state == "stale":
        issued_at, way = get_latest_cert_issue_time_and_method(ledger, guest_id)
        grace_s = ACME_STALE_GRACE_S if way == "acme" else STALE_GRACE_S
        return state if now - issued_at - BACKDATE_S >= grace_s else ""
    # A device that still has its factory certificate is only waiting for its first one.
    return state if state in PROBE_PROBLEMS and row.was_own else ""


def describe_guest_probe_statuses(
    guests: GuestState, guest: GuestRow, now: UnixSeconds
) -> tuple[GuestProbe, ...]:
    """Return the TLS probe status of each address at which a guest serves its certificate.

    Only the primary knows about the latest check.
    """
    probes = []
    for row in guests.ledger.list_probes_of_guest(guest.guest_id) if guest.is_active else ():
        check = guests.probes.checks.get((guest.guest_id, row.target), ProbeTargetScheduleEntry())
        state = get_last_observed_certificate_state(guests.ledger, guest.guest_id, row, now)
        cause = {"foreign": f"subject {row.subject}", "untrusted": row.subject}.get(state)
        detail = "; ".join(filter(None, (cause, check.remark)))
        if check.error:
            last_seen = f"; last seen: {state}" if row.fingerprint else ""
            state = "unreachable"
            detail = f"{check.error}{last_seen}"
        probes.append(
            GuestProbe(
                target=row.target,
                state=state,
                server_name=choose_server_name(row.target, guest.names, guest.below),
                serial=row.serial,
                not_after=row.not_after or None,
                checked_at=check.checked_at,
                detail=detail,
                pending=check.is_requested or check.is_running,
            )
        )
    return tuple(probes)


def get_worst_guest_probe_state(guests: GuestState, guest: GuestRow, now: UnixSeconds) -> str:
    """Return the worst state that a guest's targets show, or that a service's host reports."""
    states = [probe.state for probe in describe_guest_probe_statuses(guests, guest, now)]
    reported = deployed_certificates.get_served_state(guests.node, guest, now)
    if reported == "served" and is_offline(guests.node, guests.ledger.member(guest.host_id), now):
        worst = max(states, key=PROBE_STATES.index, default="")
        return worst if worst in PROBE_PROBLEMS else "unknown"
    if reported:
        states.append(reported)
    if states:
        return max(states, key=PROBE_STATES.index)
    return (
        "unverified" if guest.is_active and guest.use == "server" and not guest.is_service else ""
    )
