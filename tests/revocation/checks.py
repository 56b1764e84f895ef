"""Invariants that the randomized revocation test checks once all nodes have caught up."""

from collections import Counter
from contextlib import suppress

from broker.certfiles.ssh import encode_public_key
from broker.errors import MeshError
from broker.wire.guests import GuestsView, ListGuests
from broker.wire.ids import Service
from broker.wire.inventory import CertificateListEntry, CertificatesView, ListCertificates
from broker.wire.metrics import GetMetrics, Metric, MetricsView
from broker.wire.node import GetStatus, StatusView
from broker.wire.ssh_formats import hash_public_key
from tests.mesh.in_process_mesh import InProcessNode
from tests.revocation.holders import KINDS, Certificate, Holder
from tests.revocation.model import Run, generate_key
from tests.ssh.helpers import get_trust


def check_all(run: Run) -> None:
    """Check every revocation invariant at the end of a run.

    The last check issues certificates, so the run cannot continue afterward.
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
    check_withdrawn_certificates_are_revoked(run, revoked, {c.serial for _, c in recorded})
    check_withdrawn_ssh_certificates_are_on_every_krl(run)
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
    check_nothing_withdrawn_is_certified(run)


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


def check_withdrawn_ssh_certificates_are_on_every_krl(run: Run) -> None:
    """Check that each node's SSH key revocation list (KRL) has every revoked key or serial."""
    for node in run.cluster.list_running():
        trust = get_trust(node)
        krls = {"ssh-host": trust.hosts, "ssh-user": trust.users}
        for promise in (p for p in run.promises if p.holder.kind in krls):
            krl = krls[promise.holder.kind]
            listed = {*krl.keys, *(entry.serial for entry in krl.serials)}
            for certificate in filter(promise.withdrawal.covers, promise.holder.certificates):
                key_hash = hash_public_key(encode_public_key(certificate.key.public_key()))
                if certificate.serial in promise.known:
                    assert listed & {certificate.serial, key_hash}, (
                        f"the KRL of {node.host} lacks {certificate.serial} after withdrawing "
                        f"{promise.withdrawal.what}"
                    )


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
