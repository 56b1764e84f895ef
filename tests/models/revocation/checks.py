"""Invariants that the randomized revocation test checks once all nodes have caught up."""

from collections import Counter
from contextlib import suppress

from broker.common.errors import MeshError, WithheldError
from broker.server.authority.revocation.limits import NOUNS
from broker.server.engine.node.logic.revocations import is_enforced_list
from broker.wire.certificates.guests import GuestsView, ListGuests
from broker.wire.certificates.inventory import (
    CertificateListEntry,
    CertificatesView,
    ListCertificates,
)
from broker.wire.ids import Service
from broker.wire.monitoring.metrics import GetMetrics, Metric, MetricsView
from broker.wire.node import GetStatus, StatusView
from broker.wire.people.ssh_trust import SSHRevocations, SSHTrust
from tests.models.revocation.model import Run, generate_key
from tests.support.mesh.in_process_mesh import InProcessNode
from tests.support.mesh.ssh_helpers import get_trust, is_refused
from tests.support.revocation.holders import KINDS, ROUTER_KEY, Certificate, Holder, hash_key


def check_all(run: Run) -> None:
    """Check every revocation invariant at the end of a run.

    The last checks issue certificates, so the run cannot continue afterward.
    """
    primary = run.cluster.primary()
    revoked = run.cluster.read_crl(primary.host)
    inventory = {entry.serial: entry for entry in _list_certificates(primary, "")}
    recorded = [
        (holder, certificate)
        for holder in run.holders
        for certificate in holder.certificates
        if KINDS[holder.kind].is_x509
        and (certificate.serial in inventory or not certificate.may_be_lost)
    ]
    check_seen_revocations_are_on_every_crl(run)
    if not _is_recovery_list_cut(run):
        check_withdrawn_certificates_are_revoked(run, revoked, {c.serial for _, c in recorded})
    check_withdrawn_ssh_certificates_are_on_every_krl(run)
    check_incomplete_ssh_lists_are_reported(run)
    check_no_name_has_two_holders([(h, c) for h, c in recorded if c.serial not in revoked])
    for _, certificate in recorded:
        assert certificate.serial in inventory, f"{certificate.serial} is not in the inventory"
        is_revoked = inventory[certificate.serial].state == "revoked"
        assert is_revoked == (certificate.serial in revoked), (
            f"the CRL differs: {certificate.serial}"
        )
    for node in run.cluster.list_running():
        if node.role != "member":
            check_all_views_count_the_same(node)
    check_ssh_revocations_hit_nobody_else(run)
    if not run.cut_lists:
        check_nothing_withdrawn_is_certified(run)


def _is_recovery_list_cut(run: Run) -> bool:
    return not all(map(is_enforced_list, run.cut_lists))


def check_seen_revocations_are_on_every_crl(run: Run) -> None:
    """Check that every node's CRL lists each revocation that any surviving node has seen.

    A serial must also never have been dropped from a node's CRL.
    """
    cluster = run.cluster
    assert not cluster.dropped, f"a node installed a CRL that drops a serial: {cluster.dropped}"
    seen = set[str]().union(*(cluster.seen[host] for host in cluster.nodes))
    for host in cluster.nodes:
        missing = seen - cluster.read_crl(host)
        assert not missing, f"the CRL of {host} lacks {sorted(missing)}"


def check_withdrawn_certificates_are_revoked(run: Run, revoked: set[str], kept: set[str]) -> None:
    """Check that the CRL lists every X.509 certificate affected by a revoking operation.

    That includes the certificates that the revoking primary knew, and those merged in later.
    """
    for promise in run.promises:
        holder = promise.holder
        for certificate in holder.certificates if KINDS[holder.kind].is_x509 else ():
            serial = certificate.serial
            if promise.covers(certificate) and serial in promise.known | kept:
                assert serial in revoked, (
                    f"{serial} of {holder.label} outlives withdrawing {promise.withdrawal.what}"
                )


def _get_krl(trust: SSHTrust, holder: Holder) -> SSHRevocations:
    return trust.users if holder.kind == "ssh-user" else trust.hosts


def _list_ssh_certificates(run: Run) -> list[tuple[Holder, Certificate]]:
    return [(holder, c) for holder in run.holders for c in holder.certificates if c.openssh]


def _is_ssh_list_cut(run: Run, holder: Holder) -> bool:
    prefix = "ssh-user-" if holder.kind == "ssh-user" else "ssh-host-"
    return any(name.startswith(prefix) for name in run.cut_lists)


def check_withdrawn_ssh_certificates_are_on_every_krl(run: Run) -> None:
    """Check that every node refuses each revoked SSH certificate, even one that the ledger lost.

    Only a list that was declared incomplete excuses a gap, and never for a member or a CA.
    """
    for node in run.cluster.list_running():
        trust = get_trust(node)
        for promise in (p for p in run.promises if not KINDS[p.holder.kind].is_x509):
            holder, withdrawal = promise.holder, promise.withdrawal
            krl, is_cut = _get_krl(trust, holder), _is_ssh_list_cut(run, holder)
            if is_cut and withdrawal.what not in {"member", "CA"}:
                continue
            for certificate in filter(withdrawal.covers, holder.certificates):
                assert is_refused(krl, certificate.openssh), (
                    f"{node.host} accepts {certificate.serial} after withdrawing {withdrawal.what}"
                )
                is_proven = holder.kind == "ssh-host" and certificate.serial in promise.known
                if is_proven and withdrawal.what == "member" and not is_cut:
                    assert hash_key(certificate.key) in krl.keys, f"{node.host} accepts a host key"


def check_member_readmits_nobody(run: Run) -> None:
    """Check that cedar still refuses every SSH certificate it once did, even with full lists."""
    trust = get_trust(run.cluster["cedar"])
    refused = {
        certificate.openssh
        for holder, certificate in _list_ssh_certificates(run)
        if is_refused(_get_krl(trust, holder), certificate.openssh)
    }
    assert refused >= run.refused_by_cedar, "cedar accepts a certificate that it used to refuse"
    run.refused_by_cedar = refused


def check_ssh_revocations_hit_nobody_else(run: Run) -> None:
    """Check that a claimed key stays valid, and that a revoked person can be given access again."""
    primary = run.cluster.primary()
    issued = []
    for holder in (h for h in run.holders if h.kind == "ssh-user"):
        with suppress(WithheldError):
            issued.append(KINDS[holder.kind].obtain(primary, holder, generate_key()))
    trust = get_trust(primary)
    assert hash_key(ROUTER_KEY) not in trust.hosts.keys, "a member got another host's key revoked"
    assert not any(is_refused(trust.users, certificate.openssh) for certificate in issued)


def check_incomplete_ssh_lists_are_reported(run: Run) -> None:
    primary = run.cluster.primary()
    warnings = primary.ask(Service.CONSOLE, GetStatus(), StatusView).warnings
    for name in primary.broker.subsystems.node.mesh_view.bundle.incomplete:
        if is_enforced_list(name):
            assert any(f"{NOUNS[name]} and omits" in text for text in warnings), name


def check_nothing_withdrawn_is_certified(run: Run) -> None:
    """Check that no revoked holder, account, name or key gets a certificate without a new grant."""
    primary = run.cluster.primary()
    for promise in run.promises:
        holder, withdrawal = promise.holder, promise.withdrawal
        with suppress(MeshError):
            key = withdrawal.key or generate_key()
            certificate = KINDS[holder.kind].obtain(primary, holder, key)
            assert not withdrawal.forbids(certificate), (
                f"{holder.label} got a certificate after withdrawing {withdrawal.what}"
            )


def check_no_name_has_two_holders(valid: list[tuple[Holder, Certificate]]) -> None:
    """Check that no DNS name is in valid certificates of two different holders.

    Members may share an extra name. Certificates lost in a restore are not counted.
    """
    holders: dict[str, Holder] = {}
    for holder, certificate in valid:
        for name in certificate.names:
            first = holders.setdefault(name, holder)
            is_shared = first.kind == holder.kind == "member"
            assert first is holder or is_shared, (
                f"both {first.label} and {holder.label} can prove {name}"
            )


def check_all_views_count_the_same(node: InProcessNode) -> None:
    """Check that the status, guest list, certificate list and metrics agree with each other.

    The dashboard displays the same status and lists.
    """
    active = _list_certificates(node, "active")
    members = sorted(entry.holder for entry in active if entry.kind == "member")
    guests = Counter(entry.holder for entry in active if entry.kind in {"guest", "service"})
    status = node.ask(Service.CONSOLE, GetStatus(), StatusView)
    listed = node.ask(Service.CONSOLE, ListGuests(), GuestsView)
    metrics = node.ask(Service.CONSOLE, GetMetrics(), MetricsView)
    assert members == sorted(m.host for m in status.members if m.state != "revoked")
    assert set(guests) == {guest.label for guest in listed.guests if guest.not_after}
    assert listed.total == (status.guests.count if status.guests else 0)
    if node.role == "primary":
        samples = {
            metric: [sample for sample in metrics.readings if sample.metric == metric.name]
            for metric in (Metric.GUESTS, Metric.GUEST_NOT_AFTER_TIMESTAMP_SECONDS)
        }
        assert members == sorted(host.host for host in metrics.hosts)
        assert [sample.value for sample in samples[Metric.GUESTS]] == [listed.total]
        assert set(guests) == {
            s.labels[0] for s in samples[Metric.GUEST_NOT_AFTER_TIMESTAMP_SECONDS]
        }


def _list_certificates(node: InProcessNode, state: str) -> tuple[CertificateListEntry, ...]:
    view = node.ask(Service.CONSOLE, ListCertificates(state, limit=500), CertificatesView)
    assert view.total == len(view.certificates)
    return view.certificates
