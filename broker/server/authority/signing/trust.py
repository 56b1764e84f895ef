"""Keep this node's trusted roots and signing CA in sync with the ledger and the bundle.

A rollover consists of journal rows and signed bundles. This module updates memory and disk to match
them afterward, and retries until it succeeds. A crash between any two steps is therefore harmless:
the next start or the next tick continues.
"""

import functools
import os
from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from broker.common import path_checks
from broker.common.certfiles.ca_certificate import is_later_reissue_of_same_ca_key
from broker.common.errors import MeshError, NoMeshError, StorageError
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.keys import recovery_kit, rollover_keys, rollover_phases
from broker.server.authority.keys.inactive_ca_keys import (
    activate_stored_ca,
    delete_inactive_ca_and_keys,
)
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.keys.vault import StoredCA, install_ca_key_directory
from broker.server.authority.signing import unlock
from broker.server.engine.core.batch import Batch
from broker.server.engine.node.membership import write_membership
from broker.server.rules.pki import wrapping_keys
from broker.server.rules.pki.authority import compute_sha256_fingerprint, der_to_pem, pem_to_der
from broker.server.rules.pki.bundle import verify_bundle
from broker.server.rules.pki.chain import is_newer_certificate
from broker.server.rules.pki.cross_sign import find_earliest_not_after
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.renew_issuer import is_renewal_of_issuing_certificate
from broker.server.rules.pki.seal_format import ISSUING_KEY_PURPOSE, decrypt_blob
from broker.wire.codec import decode_untagged_struct
from broker.wire.events import CALockStateChanged, RoleChanged, WorkAvailable
from broker.wire.hosts.roster import SignedTrustBundle, TrustBundleContents
from broker.wire.ids import DER, Service
from broker.wire.node import Membership

SYNC_RETRY_MS = 1_000
RENEWAL_SPREAD_HEARTBEATS = 6
"""After a root change, members spread their renewals over this many heartbeat intervals."""
RENEWAL_RETRY_S = 60
"""Delay before repeating a renewal that did not bring the chain up to date."""


def read_from_membership(membership: Membership) -> rollover_phases.TrustAnchors:
    """Return the trusted roots listed in the membership file.

    Raises:
        MalformedMessageError: The file is damaged.
    """
    return _parse_trust_anchors(membership.root_pem, membership.other_roots)


@functools.lru_cache(maxsize=8)
def _parse_trust_anchors(
    root_pem: str, other_roots: tuple[str, ...]
) -> rollover_phases.TrustAnchors:
    return rollover_phases.TrustAnchors(pem_to_der(root_pem), tuple(map(pem_to_der, other_roots)))


def get_root_fingerprints(anchors: rollover_phases.TrustAnchors) -> tuple[str, ...]:
    """Return the fingerprints of the trusted roots, the pinned root first."""
    return tuple(compute_sha256_fingerprint(root) for root in anchors.all)


def read_trust_anchors_from_ledger(
    authority: AuthorityState,
) -> rollover_phases.TrustAnchors | None:
    """Return the trusted roots according to the ledger, or None if it lacks the root."""
    mesh = authority.node.get_mesh_row()
    row = authority.node.rollover()
    if mesh is None:
        return None
    if row is not None:
        if mesh.pin == row.pin:
            return rollover_phases.TrustAnchors(row.root, (row.retiring_root,))
        return rollover_phases.TrustAnchors(row.retiring_root, (row.root,))
    completed = authority.ledger.find_rollover_by_new_root_pin(mesh.pin)
    if completed is not None:
        return rollover_phases.TrustAnchors(completed.root)
    vault = authority.keys.vault
    return (
        rollover_phases.TrustAnchors(vault.root)
        if vault and compute_sha256_fingerprint(vault.root) == mesh.pin
        else None
    )


def sync_trusted_roots_and_ca(authority: AuthorityState, now_ms: Millis) -> bool:
    """Update the active CA and trusted roots to match the ledger and the trust bundle.

    Return whether anything changed. This is cheap when nothing has. A storage error is logged once
    and retried.
    """
    state = authority.trust
    if authority.node.membership is None or now_ms < state.retry_at_ms:
        return False
    if state.synced_inputs == _get_trusted_roots_cache_key(authority) and not state.retry_at_ms:
        return False
    before = (authority.node.membership, authority.keys.vault)
    state.retry_at_ms = 0
    for step in (
        _activate_ca_named_in_ledger,
        _adopt_issuing_cert_from_bundle,
        _sync_membership_trusted_roots,
        _destroy_obsolete_cas,
        recovery_kit.sync_slots,
    ):
        _run_trust_sync_step(authority, step, now_ms)
    state.synced_inputs = _get_trusted_roots_cache_key(authority)
    return before != (authority.node.membership, authority.keys.vault)


def _get_trusted_roots_cache_key(authority: AuthorityState) -> tuple[object, ...]:
    """Return the values whose change means that the trusted roots must be synchronized."""
    node = authority.node
    keys = authority.keys
    sources = (authority.ledger.committed_head.hash, node.mesh_view.bundle_bytes)
    return (*sources, node.role, node.is_cut_off, id(keys.vault), keys.state, keys.change is None)


def sync_trusted_roots_and_notify_workers(
    authority: AuthorityState, batch: Batch, now_ms: Millis, now: UnixSeconds
) -> None:
    """Update the trusted roots, notify the workers, and schedule a renewal if one is needed."""
    if sync_trusted_roots_and_ca(authority, now_ms):
        batch.publish(RoleChanged(authority.node.role, authority.node.term))
        batch.publish(CALockStateChanged(authority.keys.state))
    if schedule_renewal_if_chain_outdated(authority, now):
        batch.publish(WorkAvailable(Service.RENEWAL))


def schedule_renewal_if_chain_outdated(authority: AuthorityState, now: UnixSeconds) -> bool:
    """Schedule a renewal if this node's chain is outdated; return whether it is newly scheduled.

    The node's certificate must come from the active CA, and its services must trust the same roots
    as the node. The intermediate in the chain must not have been reissued since. A renewal updates
    all three, and runs the hooks and probes.
    """
    node = authority.node
    state = authority.trust
    certificate = node.own_certificate
    if node.membership is None or not certificate.present:
        return False
    anchors = read_from_membership(node.membership)
    trusted = get_root_fingerprints(anchors)
    retiring = frozenset(
        compute_sha256_fingerprint(r)
        for r in anchors.others
        if is_newer_certificate(anchors.pinned, r)
    )
    is_reissued = is_later_reissue_of_same_ca_key(
        get_issuing_certificate_from_bundle(authority), certificate.issuing
    )
    if not is_reissued and not rollover_phases.is_chain_outdated_for_trusted_roots(
        certificate.roots, trusted, retiring
    ):
        state.due_at = None
        return False
    if state.due_at is not None and (state.target_pins, state.serial) == (
        trusted,
        certificate.serial,
    ):
        return False
    # Same roots but a new serial: a renewal happened and did not fix the chain.
    is_retry = state.due_at is not None and state.target_pins == trusted
    spread_s = 0
    # A timer member's run would end before the delay does, and its runs are spread out already.
    if node.role not in {"primary", "standby"} and not path_checks.exists(node.paths.timer):
        interval_ms = authority.settings.heartbeat.interval.ms
        spread_s = int(
            authority.core.random_fraction() * RENEWAL_SPREAD_HEARTBEATS * interval_ms / 1000
        )
    state.target_pins = trusted
    state.serial = certificate.serial
    state.due_at = UnixSeconds(now + (RENEWAL_RETRY_S if is_retry else spread_s))
    return True


def get_locally_trusted_root_fingerprints(authority: AuthorityState) -> tuple[str, ...]:
    """Return the fingerprints of the roots that both this node and its services trust."""
    node = authority.node
    if node.membership is None:
        return ()
    pins = get_root_fingerprints(read_from_membership(node.membership))
    return tuple(
        pin for pin in pins if not node.own_certificate.roots or pin in node.own_certificate.roots
    )


def unlock_inactive_ca_issuer(authority: AuthorityState) -> Issuer | None:
    """Return an issuer for the inactive CA of a rollover, to sign its CRL.

    Return None if the CA is locked or this node has not received that key.
    """
    row = authority.node.rollover()
    opened = authority.keys.opened
    vault = authority.keys.vault
    if row is None or opened is None or vault is None:
        return None
    retiring = compute_sha256_fingerprint(vault.root) == row.pin
    other = rollover_keys.find_inactive_rollover_ca(
        authority, row.retiring_pin if retiring else row.pin, vault
    )
    wrapping_key = (
        None
        if other is None
        else wrapping_keys.decrypt_for_inactive_ca(other.sealed, opened.wrapping_key)
    )
    if other is None or wrapping_key is None:
        return None
    key = _decrypt_issuing_key(other, wrapping_key)
    return Issuer.open(root=other.root, issuing=other.issuing, issuing_key=key)


def get_rollover_ca_fingerprints(authority: AuthorityState) -> tuple[str, ...]:
    """Return the root fingerprints of both CAs in a CA rollover; () if there is none."""
    row = authority.node.rollover()
    return () if row is None else (row.pin, row.retiring_pin)


def _run_trust_sync_step(
    authority: AuthorityState, step: Callable[[AuthorityState], None], now_ms: Millis
) -> None:
    state = authority.trust
    try:
        step(authority)
    except (MeshError, OSError) as error:
        state.retry_at_ms = now_ms + SYNC_RETRY_MS
        detail = error.detail if isinstance(error, MeshError) else str(error)
        if state.last_error != detail:
            log(
                EventName.STORAGE_FAILED,
                detail=f"cannot apply the CA change yet, will retry: {detail}",
            )
        state.last_error = detail
    else:
        state.last_error = state.last_error if state.retry_at_ms else ""


def _activate_ca_named_in_ledger(authority: AuthorityState) -> None:
    """Activate the CA that the ledger designates, if it is not already active on this node."""
    mesh = authority.node.get_mesh_row()
    vault = authority.get_current_vault()
    if mesh is None or vault is None or compute_sha256_fingerprint(vault.root) == mesh.pin:
        return
    target = rollover_keys.find_inactive_rollover_ca(authority, mesh.pin, vault)
    if target is None:
        if authority.node.is_active_primary:
            unlock.drop_unlocked_keys(authority)  # lock rather than sign with an inactive CA
            raise StorageError(f"the keys of CA {mesh.pin[:16]} are not on this host")
        return  # a standby that has yet to receive the journal rows or the key
    _switch_active_ca(authority, vault, target)
    log(EventName.CA_ROLLOVER_FINISHED, pin=mesh.pin, detail="this host switched to the new CA key")


def _adopt_issuing_cert_from_bundle(authority: AuthorityState) -> None:
    """Install the newest bundle's issuing certificate if it supersedes the current one."""
    adopt_issuing_certificate_if_newer(authority, get_issuing_certificate_from_bundle(authority))


def adopt_issuing_certificate_if_newer(authority: AuthorityState, issuing: bytes) -> None:
    """Switch to a renewed or reissued certificate for the same key, if it is newer.

    Raises:
        StorageError: The write failed; the current certificate is still in place.
        LedgerDamagedError: The vault on disk is unreadable.
    """
    keys = authority.keys
    active = authority.keys.vault
    if active is None or not is_renewal_of_issuing_certificate(
        issuing, active.issuing, active.root
    ):
        return
    vault = StoredCA(active.root, issuing, active.sealed)
    install_ca_key_directory(
        authority.paths.authority, vault.root, vault.issuing, vault.sealed, replace=True
    )
    keys.vault = vault
    if keys.opened is not None:
        unlock.load_unlocked_keys(authority, vault, keys.opened)
    log(EventName.CA_RENEWED, not_after=find_earliest_not_after(issuing))


def _switch_active_ca(authority: AuthorityState, active: StoredCA, target: StoredCA) -> None:
    """Make `target` the active CA, and unlock it if the current CA is unlocked."""
    opened = authority.keys.opened
    directory = authority.paths.authority
    old_key = opened.wrapping_key if opened is not None else b""
    new_key = (
        wrapping_keys.decrypt_for_inactive_ca(target.sealed, old_key)
        if opened is not None
        else None
    )
    if opened is None or new_key is None:
        authority.keys.vault = activate_stored_ca(directory, target, target.sealed.back)
        if opened is not None:
            _lock_ca_then_try_unattended_unlock(authority)
        return
    sealer = rollover_keys.create_encryptor_for_data_not_key_slots(authority, active.sealed)
    link = (
        wrapping_keys.encrypt_wrapping_key_with_wrapping_key(sealer, new_key, old_key)
        if new_key != old_key
        else None
    )
    available = rollover_keys.collect_unattended_slot_secrets(authority, active.sealed)
    rewrap = partial(
        wrapping_keys.update_slots_to_current,
        wrapping_key=new_key,
        available=available,
        sealer=sealer,
    )
    authority.keys.vault = vault = activate_stored_ca(directory, target, link, rewrap)
    key = _decrypt_issuing_key(vault, new_key)
    totp = authority.keys.totp_secret
    opened_by = authority.keys.opened_by
    unlock.load_unlocked_keys(
        authority, vault, replace(opened, issuing_key=key, wrapping_key=new_key)
    )
    authority.keys.totp_secret = totp
    authority.keys.opened_by = opened_by


def _lock_ca_then_try_unattended_unlock(authority: AuthorityState) -> None:
    """Lock the CA, then try the key slots that unlock it without an operator.

    Used when the old CA's wrapping key cannot unlock the new CA.
    """
    unlock.drop_unlocked_keys(authority)
    unlock.try_unlock_ca_without_operator(authority, os.environ)
    if authority.keys.opened is None:
        log(EventName.CA_UNLOCK_FAILED, detail="the new CA key cannot be unlocked automatically")


def _decrypt_issuing_key(vault: StoredCA, wrapping_key: bytes) -> bytes:
    sealed = vault.sealed
    key = decrypt_blob(wrapping_key, sealed.mesh_id, ISSUING_KEY_PURPOSE, sealed.issuing_key)
    assert key is not None, "the wrapping key was already verified against this vault"
    return key


def _sync_membership_trusted_roots(authority: AuthorityState) -> None:
    """Update the trusted roots in `membership.json`, which the workers read."""
    membership = authority.node.membership
    assert membership is not None
    current = read_from_membership(membership)
    target_anchors = _compute_desired_trust_anchors(authority, current)
    if target_anchors is None or target_anchors == current:
        return
    changed = msgspec.structs.replace(
        membership,
        pin=compute_sha256_fingerprint(target_anchors.pinned),
        root_pem=der_to_pem(target_anchors.pinned),
        other_roots=tuple(der_to_pem(root) for root in target_anchors.others),
    )
    write_membership(authority.paths, changed)
    authority.node.update_membership(changed)
    log(
        EventName.TRUST_MOVED,
        pin=changed.pin,
        others=[compute_sha256_fingerprint(root)[:16] for root in target_anchors.others],
    )


def _compute_desired_trust_anchors(
    authority: AuthorityState, current: rollover_phases.TrustAnchors
) -> rollover_phases.TrustAnchors | None:
    """Return the roots to trust: from the ledger on a CA node, else from the trust bundle."""
    bundle = authority.node.mesh_view.bundle
    head = authority.ledger.committed_head
    is_bundle_newer = bundle is not None and (bundle.head.term, bundle.head.sequence) > (
        head.term,
        head.sequence,
    )
    if authority.node.role in {"primary", "standby"} and (
        authority.node.is_active_primary or not is_bundle_newer
    ):
        if authority.node.is_cut_off:
            return None
        return read_trust_anchors_from_ledger(authority)
    return _read_from_bundle(bundle, current) if bundle is not None else None


def _read_from_bundle(
    bundle: TrustBundleContents, current: rollover_phases.TrustAnchors
) -> rollover_phases.TrustAnchors:
    by_pin = {compute_sha256_fingerprint(root): root for root in (*current.all, *bundle.roots)}
    pinned = by_pin.get(bundle.pin)
    if pinned is None:
        return current  # the bundle was verified under a root that is no longer trusted
    return rollover_phases.compute_updated_trust_anchors(
        current, rollover_phases.TrustAnchors(pinned, bundle.roots), is_newer_certificate
    )


def _destroy_obsolete_cas(authority: AuthorityState) -> None:
    """Destroy the stored keys of aborted and retired CAs, and any spare copy of the active CA."""
    node = authority.node
    if node.is_cut_off or node.get_mesh_row() is None or authority.keys.vault is None:
        return
    active_pin = compute_sha256_fingerprint(authority.keys.vault.root)
    # redundant, including its root key
    delete_inactive_ca_and_keys(authority.paths.authority, active_pin)
    for row in authority.ledger.rollovers():
        obsolete_pin = row.retiring_pin if row.phase == "retired" else row.pin
        if row.phase in {"retired", "aborted"} and obsolete_pin != active_pin:
            delete_inactive_ca_and_keys(authority.paths.authority, obsolete_pin)


def verify_trust_bundle_from_peer(
    authority: AuthorityState, raw: bytes, now: UnixSeconds
) -> TrustBundleContents:
    """Verify a bundle from another node against the trusted roots, and return its contents.

    Raises:
        BundleRejectedError: It is not signed by this mesh's CA.
    """
    membership = authority.node.membership
    if membership is None:
        raise NoMeshError("this host belongs to no mesh")
    anchors = read_from_membership(membership)
    return verify_bundle(
        decode_untagged_struct(raw, SignedTrustBundle),
        root=anchors.pinned,
        pin=membership.pin,
        mesh_id=membership.mesh_id,
        now=now,
        others=anchors.others,
    )


def list_trusted_issuing_certs(authority: AuthorityState) -> tuple[DER, ...]:
    """Return all currently trusted issuing certificates, the active one first.

    All are already verified: those from the vault and the journal when they were received, those
    from the bundle when it was installed.
    """
    issuers: list[bytes] = []
    if (vault := authority.get_current_vault()) is not None:
        issuers.append(vault.issuing)
        row = authority.node.rollover()
        if row is not None:
            issuers += [row.issuing, row.retiring_issuing]
    issuers += _list_issuing_certificates_in_bundle(authority)
    return tuple(dict.fromkeys(filter(None, issuers)))


def get_issuing_certificate_from_bundle(authority: AuthorityState) -> bytes:
    """Return the issuing certificate that signed the newest bundle, or b"" if there is none."""
    return next(iter(_list_issuing_certificates_in_bundle(authority)), b"")


def _list_issuing_certificates_in_bundle(authority: AuthorityState) -> list[bytes]:
    state = authority.trust
    raw = authority.node.mesh_view.bundle_bytes
    if not raw or authority.node.mesh_view.bundle is None:
        return []
    if state.bundle is not raw:
        try:
            state.signer = decode_untagged_struct(raw, SignedTrustBundle).issuing
        except MeshError:
            state.signer = b""
        state.bundle = raw
    return [state.signer, *authority.node.mesh_view.bundle.issuers]
