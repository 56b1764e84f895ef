"""Apply the shared settings in the journal to this node, without restarting the broker.

The local copy is a function of the ledger and this node's role, so failover, merge, restore and
rollback need no handling of their own. Workers read settings only at startup, so the watchdog is
asked to restart those that have earlier ones.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from broker.common import path_checks
from broker.common.errors import MeshError
from broker.common.runtime import restart_backoff
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.settings import loading, shared
from broker.common.units import Millis
from broker.server.authority.keys.rollover_keys import get_inactive_ca_wrapping_key
from broker.server.authority.signing.issue import KEY_HOLDERS
from broker.server.engine.core.batch import Batch
from broker.server.engine.processes.logic.liveness import RegisteredWorker
from broker.server.monitoring.shared_settings import store
from broker.server.monitoring.shared_settings.state import SharingState
from broker.wire.events import WorkAvailable
from broker.wire.ids import Service
from broker.wire.processes.watchdog import PendingProcessRestart

ACTOR = "broker"
RETRY_DELAY_MS = 5_000


def run_periodic_tasks(sharing: SharingState, batch: Batch, now_ms: Millis) -> None:
    """Re-encrypt the secrets after a rollover, and apply any change once the batch is committed."""
    if sharing.synced_inputs != _get_inputs(sharing):
        _reencrypt(sharing, batch)
    batch.after_commit.append(lambda: sync_if_due(sharing, batch, now_ms))


def sync_if_due(sharing: SharingState, batch: Batch, now_ms: Millis) -> None:
    """Apply what has changed in the ledger. A failure is logged and retried."""
    # A standby that is still copying the journal would briefly apply settings of the past.
    is_catching_up = sharing.node.role == "standby" and sharing.replication.behind
    if is_catching_up or now_ms < sharing.retry_at_ms:
        return
    try:
        if sharing.synced_inputs != _get_inputs(sharing):
            sync(sharing, batch, now_ms)
    except MeshError as error:
        if error.detail != sharing.error:
            log(EventName.CONFIG_REJECTED, detail=error.detail, hint=error.hint)
        sharing.error = error.detail
        sharing.retry_at_ms = now_ms + RETRY_DELAY_MS
    else:
        restart_outdated_workers(sharing, batch, now_ms)


def sync(sharing: SharingState, batch: Batch, now_ms: Millis, *, reread: bool = False) -> None:
    """Update the local copy from the ledger, and the settings in effect if it changed.

    With `reread`, certmesh.toml is read again even if it did not.

    Raises:
        MeshError: A file cannot be written, or certmesh.toml is invalid.
    """
    inputs = _get_inputs(sharing)
    before = get_local_copy(sharing)
    copy, sharing.sealed = _derive_local_copy(sharing, before)
    if copy != before:
        store.save(sharing.paths, copy)
        sharing.local = copy
    is_first = not sharing.synced_inputs
    is_due = reread or bool(sharing.error)
    if is_first or is_due or copy.features != before.features:
        is_due = store.publish(sharing.paths, copy) or is_due
    if is_due or (is_first and path_checks.exists(sharing.paths.settings)):
        _load_settings(sharing, batch, now_ms, adopt=is_due)
    if is_first:  # the previous broker may have stopped before it had restarted the workers
        sharing.changed |= copy.features.keys() & shared.FEATURES.keys()
    sharing.synced_inputs = inputs
    sharing.error = ""


def get_local_copy(sharing: SharingState) -> store.LocalCopy:
    if sharing.local is None:
        sharing.local = store.load(sharing.paths)
    return sharing.local


def list_keys(sharing: SharingState) -> tuple[bytes, ...]:
    """Return the keys for secret settings. The first one encrypts; all of them decrypt."""
    authority = sharing.authority
    known = get_local_copy(sharing).keys
    membership = sharing.node.membership
    opened = authority.keys.opened
    if membership is None or opened is None:
        return known
    rollover = sharing.node.rollover()
    is_rolling = rollover is not None and rollover.phase in {"trusting", "switched"}
    pins = (rollover.pin, rollover.retiring_pin) if rollover and is_rolling else ()
    others = filter(None, (get_inactive_ca_wrapping_key(authority, pin) for pin in pins))
    keys = (store.derive_key(membership.mesh_id, key) for key in (opened.wrapping_key, *others))
    return tuple(dict.fromkeys((*keys, *known)))[: store.KEYS_MAX]


def is_key_holder(sharing: SharingState) -> bool:
    node = sharing.node
    # A revoked standby keeps its role, because it can no longer fetch the journal.
    is_revoked = node.role == "standby" and node.get_membership_rejection_reason()
    return node.role in KEY_HOLDERS and not is_revoked


def _get_inputs(sharing: SharingState) -> tuple[object, ...]:
    node = sharing.node
    keys = sharing.authority.keys
    role = (is_key_holder(sharing), node.is_active_primary)
    return (sharing.ledger.mesh_state_cache_key, role, id(keys.vault), id(keys.opened))


def _derive_local_copy(
    sharing: SharingState, before: store.LocalCopy
) -> tuple[store.LocalCopy, frozenset[str]]:
    """Return the local copy as it should be, and the features that cannot be decrypted."""
    if not is_key_holder(sharing):
        return store.LocalCopy(lent=before.lent), frozenset()
    mesh = sharing.node.get_mesh_row()
    keys = list_keys(sharing)
    if mesh is None:
        return replace(before, keys=keys, lent=None), frozenset()
    features = {}
    sealed = set()
    for record in sharing.ledger.list_shared_settings():
        content = store.read_record(record, keys, mesh.mesh_id)
        if content is None:  # alerts to the previous target are better than none
            sealed.add(record.feature)
            content = before.features.get(record.feature)
        if content is not None and not content.is_empty:
            features[record.feature] = content
    return store.LocalCopy(keys, features), frozenset(sealed)


def _reencrypt(sharing: SharingState, batch: Batch) -> None:
    """Encrypt the secrets for the active CA, because new standbys receive no other key."""
    mesh = sharing.node.get_mesh_row()
    if mesh is None or not sharing.node.is_active_primary or sharing.authority.keys.opened is None:
        return
    records = [record for record in sharing.ledger.list_shared_settings() if record.key_id]
    keys = list_keys(sharing) if records else ()
    for record in records:
        if record.key_id == store.compute_key_id(keys[0]):
            continue
        if content := store.read_record(record, keys, mesh.mesh_id):
            entropy = sharing.core.random_bytes
            sealed = store.encrypt(record.feature, content, keys[0], mesh.mesh_id, entropy)
            batch.append(replace(sealed, resealed=True), ACTOR)


def _load_settings(sharing: SharingState, batch: Batch, now_ms: Millis, *, adopt: bool) -> None:
    """Read the node's settings. With `adopt`, use their values for the keys that can be shared."""
    layers = loading.load_layers(sharing.paths.settings)
    sharing.own_keys = frozenset(layers.own)
    sharing.rejected = layers.rejected
    old = sharing.settings
    new = shared.copy_values(layers.settings, sharing.settings)
    if not adopt or new == old:
        return
    changed = [
        feature.name
        for feature in shared.FEATURES.values()
        if any(shared.get_value(old, key) != shared.get_value(new, key) for key in feature.keys)
    ]
    sharing.use_settings(new)
    restart_backoff.record_loaded_settings_checksums(sharing.paths.home, new)
    sharing.changed = sharing.changed.union(changed)
    sharing.changed_ms = now_ms
    sharing.outdated = {}
    sharing.restarted = set()
    sharing.resolve_at_ms = 0
    log(EventName.CONFIG_APPLIED, features=", ".join(changed))
    batch.publish(WorkAvailable(Service.WATCHDOG), even_on_rollback=True)


def iter_workers(sharing: SharingState, service: Service) -> Iterator[RegisteredWorker]:
    """Yield this node's running processes of one service."""
    for worker in sharing.processes.workers.list_all_workers():
        if worker.service == service and worker.liveness == "ready" and not worker.key:
            yield worker


def iter_outdated_workers(sharing: SharingState) -> Iterator[RegisteredWorker]:
    """Yield the workers that loaded a changed feature's settings before it changed."""
    features = [shared.FEATURES[name] for name in sharing.changed]
    for service in {service for feature in features for service in feature.programs}:
        for worker in iter_workers(sharing, service):
            if worker.pid not in sharing.outdated:
                sections = (s for f in features if service in f.programs for s in f.sections)
                sharing.outdated[worker.pid] = _has_other_settings(sharing, worker, set(sections))
            if sharing.outdated[worker.pid]:
                yield worker


def _has_other_settings(
    sharing: SharingState, worker: RegisteredWorker, sections: set[str]
) -> bool:
    start = restart_backoff.ProcessStartHistory(sharing.paths.home).load(worker.instance)
    if start is None:
        return False
    current = restart_backoff.compute_settings_section_checksums(sharing.settings)
    return any(start.settings.get(section) != current[section] for section in sections)


def restart_outdated_workers(sharing: SharingState, batch: Batch, now_ms: Millis) -> None:
    """Restart each outdated worker, only once so that an unapplied edit causes no loop."""
    processes = sharing.processes
    for worker in iter_outdated_workers(sharing):
        line = processes.programs.get(worker.instance)
        is_stopping = worker.service in processes.list_unneeded_programs()
        if (
            line is None
            or line.pid != worker.pid
            or line.program in sharing.restarted
            or is_stopping
        ):
            continue
        sharing.restarted.add(line.program)
        restart = PendingProcessRestart(line.program, line.pid, "a change of shared settings")
        processes.restarts.add(restart, sharing.core.random_bytes(16), now_ms)
        batch.publish(WorkAvailable(Service.WATCHDOG), even_on_rollback=True)
