"""Lock and unlock the CA. This is the only place where the issuing key becomes usable.

A TOTP slot stops someone at the keyboard, or an operator without the authenticator, from unlocking
the CA. It does not protect a stolen disk, which holds everything needed to unlock the slot; only a
passphrase, a peer slot or a credential stored elsewhere does that.

Each TOTP time step is accepted once, and a few wrong codes throttle all callers. Both are stored in
the ledger with wall-clock times, so a restart does not reset them.
"""

from collections.abc import Callable, Mapping
from typing import Annotated

from msgspec import Meta

from broker.common import errors
from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import (
    has_critical_name_constraints,
    list_permitted_subtrees,
)
from broker.common.clock import wall_clock_s
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.units import UnixSeconds
from broker.server.authority.keys import cross_certificate_status, other_roots, root_key
from broker.server.authority.keys.key_slot_secret_files import read_slot_secret, read_systemd_secret
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.keys.vault import StoredCA, read_key_slot_secret
from broker.server.authority.names.policy import (
    format_permitted_domains,
    get_issuing_ca_constraints,
)
from broker.server.authority.signing.issue import read_certificate_not_after
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.ledger.rows import MeshRow
from broker.server.rules.pki import seal
from broker.server.rules.pki.authority import der_to_pem
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.slots import TOTPAttempt, verify_totp_code
from broker.server.rules.policy.names import make_mesh_internal_domain
from broker.wire.authority.ca import (
    CAInfoView,
    GetCAInfo,
    KeySlotView,
    LockAuthority,
    UnlockAuthority,
)
from broker.wire.authority.key_slots import UNATTENDED_SLOT_KINDS, SlotKind, UnlockWithTOTP
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.base import Body, ErrorReply
from broker.wire.codec import convert_error_to_reply, decode_untagged_struct, encode_untagged_struct
from broker.wire.events import CALockStateChanged, WorkAvailable
from broker.wire.ids import Count, Service, Text
from broker.wire.journal.facts import AuthorityLocked, AuthorityUnlocked, AuthorityUnlockFailed
from broker.wire.monitoring.problems import (
    Problem,
    ProblemCode,
    build_action,
    build_problem,
    list_texts,
)


def load_unlocked_keys(
    authority: AuthorityState, vault: StoredCA, opened: seal.DecryptedCAKeys
) -> None:
    """Make the issuing key usable in this process."""
    authority.keys.issuer = Issuer.open(
        root=vault.root, issuing=vault.issuing, issuing_key=opened.issuing_key
    )
    authority.keys.totp_secret = opened.totp_secret
    authority.keys.opened = opened


def drop_unlocked_keys(authority: AuthorityState) -> None:
    """Drop all references to the unlocked keys so that the interpreter frees them."""
    authority.keys.issuer = None
    authority.keys.totp_secret = b""
    authority.keys.rotation = None
    authority.keys.opened = None
    authority.keys.opened_by = ""


def try_unlock_ca_without_operator(
    authority: AuthorityState, environment: Mapping[str, str]
) -> None:
    """Try to unlock with the credential file, then with the systemd credential.

    A failure is logged and the next method is tried. If neither works, the CA stays locked; the
    roster-sync worker tries peer slots later. The audit row is written once this node is the active
    primary, because a standby cannot append to the journal.
    """
    vault = authority.keys.vault
    if vault is None:
        return
    methods: tuple[tuple[SlotKind, Callable[[], bytes | None]], ...] = (
        ("credential", lambda: read_key_slot_secret(authority.paths.ca_unlock_secret_file)),
        ("systemd", lambda: read_systemd_secret(environment)),
    )
    for kind, read in methods:
        opened = _try_unlock_with_slot_kind(vault, kind, read)
        if opened is not None:
            load_unlocked_keys(authority, vault, opened)
            authority.keys.opened_by = opened.slot_id
            log(EventName.CA_UNLOCKED, slot=opened.slot_id, kind=kind)
            return


def would_restart_lock_ca(authority: AuthorityState) -> bool:
    """Return whether the CA is unlocked now, but has no key slot that unlocks it automatically."""
    if authority.keys.state != "unlocked":
        return False
    slots = get_stored_ca_or_raise(authority).sealed.slots
    return not any(slot.kind in UNATTENDED_SLOT_KINDS for slot in slots)


def will_start_locked(authority: AuthorityState) -> bool:
    """Like `would_restart_lock_ca`, but also read the credential file if all depends on it."""
    vault = authority.keys.vault
    kinds = {slot.kind for slot in vault.sealed.slots} if vault else set()
    if kinds & UNATTENDED_SLOT_KINDS == {"credential"}:
        return describe_credential_problem(authority) is not None
    return would_restart_lock_ca(authority)


def describe_credential_problem(authority: AuthorityState) -> Problem | None:
    """Describe why the credential file is unusable and how to fix it; None if it is fine."""
    vault = authority.keys.vault
    if vault is None or not vault.sealed.list_key_slots_of_kinds("credential"):
        return None
    try:
        read_key_slot_secret(authority.paths.ca_unlock_secret_file)
    except errors.MeshError as error:
        return build_problem(
            ProblemCode.CA_CREDENTIAL_UNUSABLE,
            "the CA key stays locked after a restart because its secret is unusable",
            build_action(advice=error.marked_hint),
            detail=error.detail,
        )
    return None


def activate_unlocked_keys(
    authority: AuthorityState, batch: Batch, opened: seal.DecryptedCAKeys, *, by: str, operator: str
) -> None:
    """Activate keys that were unlocked while the broker is running, and journal the unlock.

    This takes effect immediately, so a lock later in the same batch wins. It is undone if the batch
    rolls back.
    """
    assert authority.keys.vault is not None
    log(EventName.CA_UNLOCKED, slot=by, operator=operator)
    if authority.node.is_active_primary:
        batch.append(AuthorityUnlocked(by), operator)
    load_unlocked_keys(authority, authority.keys.vault, opened)
    if not authority.node.is_active_primary:
        # Only the primary writes the audit log; the row is added once this node is primary.
        authority.keys.opened_by = by
    batch.on_rollback.append(lambda: drop_unlocked_keys(authority))
    batch.publish(CALockStateChanged("unlocked"))
    batch.publish(WorkAvailable(Service.RENEWAL))


def _try_unlock_with_slot_kind(
    vault: StoredCA, kind: SlotKind, read: Callable[[], bytes | None]
) -> seal.DecryptedCAKeys | None:
    if not vault.sealed.list_key_slots_of_kinds(kind):
        return None
    try:
        secret = read()
        return (
            None
            if secret is None
            else seal.unlock_ca_keys_with_slot_secret(vault.sealed, kind, secret)
        )
    except errors.MeshError as error:
        log(EventName.CA_UNLOCK_FAILED, kind=kind, detail=error.detail, hint=error.hint)
        return None


UNLOCK_SOURCE = "unlock"


def make_passphrase_rate_limit_key(operator: str) -> str:
    """Return the rate limiter key for an operator's wrong passphrases.

    The limit is per operator so that one operator's typos do not lock out others. That costs no
    security: any caller can also read the sealed keys and guess offline.
    """
    return f"{UNLOCK_SOURCE} {operator}"


@handler(by=Service.CONSOLE)
def get_ca_description(
    authority: AuthorityState, _batch: Batch, _caller: Caller, _request: GetCAInfo
) -> CAInfoView:
    """Return the CA's public description."""
    return build_ca_info_view(authority)


@handler(by=Service.CONSOLE)
def unlock_ca_with_passphrase(
    authority: AuthorityState, _batch: Batch, caller: Caller, request: UnlockAuthority
) -> CAInfoView | DeferredReply:
    """Unlock the issuing key with a passphrase. Repeated wrong passphrases are throttled.

    The passphrase is checked even if the CA is already unlocked, so that operators can test a
    written copy.
    """
    core = authority.core
    vault = get_stored_ca_or_raise(authority)
    get_mesh_row_or_raise(authority)  # the reply needs it, and the job's callback must not raise
    core.limiter.raise_if_local_auth_locked_out(
        make_passphrase_rate_limit_key(request.operator), caller.now_ms
    )
    if caller.request_id in core.waiting:
        core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
        return DEFERRED

    def unlock_with_passphrase() -> seal.DecryptedCAKeys:
        return seal.unlock_ca_keys_with_passphrase(vault.sealed, request.passphrase)

    locks = authority.keys.locks

    def on_passphrase_checked(batch: Batch, outcome: object) -> None:
        if isinstance(outcome, seal.DecryptedCAKeys) and authority.keys.locks != locks:
            outcome = errors.ConflictError(
                "the CA was locked while the passphrase was being checked", hint="unlock it again"
            )
        elif isinstance(outcome, seal.DecryptedCAKeys) and authority.keys.vault is not vault:
            # The vault was replaced by a rollover, a slot change or the removal of this standby.
            outcome = errors.ConflictError(
                "the CA files changed while the passphrase was being checked",
                hint="unlock it again",
            )
        _complete_unlock(authority, batch, caller, request.operator, outcome)

    if not core.background.submit(unlock_with_passphrase, on_passphrase_checked):
        raise errors.BusyError("too many unlock attempts are in progress", retry_after_ms=1000)
    core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


@handler(by=Service.CONSOLE, remembered=True)
def lock_authority(
    authority: AuthorityState, batch: Batch, caller: Caller, request: LockAuthority
) -> CAInfoView:
    """Lock the CA immediately; later requests in the same batch find it locked."""
    get_stored_ca_or_raise(authority)
    keys = authority.keys
    before = (keys.issuer, keys.totp_secret, keys.opened, keys.opened_by, keys.rotation)
    keys.locks += 1
    if keys.issuer is not None:
        if authority.node.is_active_primary:
            batch.append(AuthorityLocked(), request.operator)
            if len(authority.node.get_election_inputs().key_holders) > 1:
                # A locked primary cannot serve, so announce that while the key can still sign.
                authority.before_lock(batch, caller.now_ms)
        log(EventName.CA_LOCKED, operator=request.operator)
        drop_unlocked_keys(authority)

        def restore_unlocked_keys() -> None:
            keys.issuer, keys.totp_secret, keys.opened, keys.opened_by, keys.rotation = before

        batch.on_rollback.append(restore_unlocked_keys)
        batch.publish(CALockStateChanged("locked"))
    return build_ca_info_view(authority)


def build_ca_info_view(authority: AuthorityState) -> CAInfoView:
    """Return the CA summary that is shown to operators."""
    vault = get_stored_ca_or_raise(authority)
    mesh = get_mesh_row_or_raise(authority)
    bounds = get_issuing_ca_constraints(authority)
    outside_root, outside_until = cross_certificate_status.get_signer_and_expiry(
        authority, mesh.pin
    )
    problems = cross_certificate_status.list_chain_compatibility_warnings(authority, mesh, vault)
    root = parse_der_certificate(vault.root)
    now = wall_clock_s()
    return CAInfoView(
        state=authority.keys.state,
        mesh_name=mesh.name,
        domain=make_mesh_internal_domain(mesh.name),
        pin=mesh.pin,
        term=authority.node.term,
        root_pem=der_to_pem(vault.root),
        issuing_pem=der_to_pem(vault.issuing),
        root_not_after=read_certificate_not_after(vault.root),
        issuing_not_after=read_certificate_not_after(vault.issuing),
        permitted_names=format_permitted_domains(bounds),
        permitted_networks=bounds.networks,
        slots=tuple(
            KeySlotView(
                slot.slot_id,
                slot.kind,
                UnixSeconds(slot.created_at),
                get_key_share_peer_hostname(authority, slot),
            )
            for slot in vault.sealed.slots
        ),
        root_key=root_key.find_host(authority),
        root_key_sharing=root_key.get_sharing(authority),
        kit_id=format_kit_id(mesh.recovery_key),
        outside_root=outside_root,
        outside_until=outside_until,
        critical_constraints=has_critical_name_constraints(parse_der_certificate(vault.issuing)),
        crl_url=bounds.crl_url,
        warnings=list_texts(problems),
        problems=problems,
        root_constraints=list_permitted_subtrees(root),
        root_kind=root_limits.read_kind(root),
        earlier_roots=other_roots.list_earlier(authority, now),
        unlimited_cross_signers=other_roots.list_unlimited_cross_signers(authority, now),
        root_is_for_tls=root_limits.is_for_tls(root),
    )


def _complete_unlock(
    authority: AuthorityState, batch: Batch, caller: Caller, operator: str, outcome: object
) -> None:
    try:
        reply = _apply_unlock_result(authority, batch, caller, operator, outcome)
    except errors.StorageError as failure:
        authority.core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(failure))
        raise
    batch.after_commit.append(
        lambda: authority.core.resolve_deferred_reply(caller.request_id, reply)
    )
    batch.on_rollback.append(
        lambda: authority.core.resolve_deferred_reply(
            caller.request_id,
            convert_error_to_reply(
                errors.StorageError("the ledger write failed; the CA was not unlocked")
            ),
        )
    )


def _apply_unlock_result(
    authority: AuthorityState, batch: Batch, caller: Caller, operator: str, outcome: object
) -> CAInfoView | ErrorReply:
    if isinstance(outcome, errors.BadPassphraseError):
        authority.core.limiter.record_local_auth_failure(
            make_passphrase_rate_limit_key(operator), caller.now_ms
        )
        log(EventName.CA_UNLOCK_FAILED, operator=operator)
        if authority.node.is_active_primary:
            batch.append(AuthorityUnlockFailed("passphrase"), operator)
    if isinstance(outcome, errors.MeshError):
        return convert_error_to_reply(outcome)
    if not isinstance(outcome, seal.DecryptedCAKeys):
        log(EventName.CA_UNLOCK_FAILED, detail=f"key derivation failed: {outcome!r}")
        return convert_error_to_reply(
            errors.InternalError("key derivation failed", hint="see log/broker.log")
        )
    if authority.keys.issuer is None:
        activate_unlocked_keys(authority, batch, outcome, by=outcome.slot_id, operator=operator)
    return build_ca_info_view(authority)


def get_key_share_peer_hostname(authority: AuthorityState, slot: seal.KeySlot) -> str:
    """Return the current host name of the member that holds a share of this key slot's secret."""
    member = authority.ledger.member(slot.peer_id) if slot.peer_id else None
    return member.host if member is not None else slot.peer


def get_stored_ca_or_raise(authority: AuthorityState) -> StoredCA:
    """Return the CA certificates and sealed keys that this node stores.

    Raises:
        NotFoundError: This node has no CA key.
        NoMeshError: This node is not in a mesh.
    """
    if authority.keys.vault is None:
        authority.node.require_active_primary_role()
        raise errors.NotFoundError("this host does not have the CA key")
    return authority.keys.vault


def get_mesh_row_or_raise(authority: AuthorityState) -> MeshRow:
    """Return the mesh row from this key holder's ledger.

    Raises:
        ConflictError: The ledger has no mesh row.
    """
    mesh = authority.node.get_mesh_row()
    if mesh is None and authority.node.role == "standby":
        raise errors.ConflictError(
            "this standby has not fetched the list of hosts yet", retry_after_ms=1000
        )
    if mesh is None:
        raise errors.ConflictError(
            "the CA files exist, but the ledger contains no mesh",
            hint="a standby copies it from the primary, so try again shortly; otherwise restore "
            "the ledger from a backup",
        )
    return mesh


LOCAL_CODES = "unlock.codes"


WRONG_CODES_MAX = 5


WRONG_CODE_WINDOW_S = 900
"""Window of the wrong-code limit.

Three codes in a million are valid at any time, so 480 guesses a day take about two years to find
one.
"""


class TOTPUnlockHistory(Body, frozen=True):
    """TOTP unlock state for one slot: the last accepted time step and recent failure times."""

    slot_id: Text = ""
    last_step: Count = 0
    wrong: Annotated[tuple[UnixSeconds, ...], Meta(max_length=64)] = ()


@handler(by=Service.CONSOLE)
def unlock_ca_with_totp_code(
    authority: AuthorityState, batch: Batch, caller: Caller, request: UnlockWithTOTP
) -> CAInfoView:
    """Unlock the issuing key with a TOTP code.

    Raises:
        NotFoundError: The CA has no TOTP slot.
        BadCredentialError: The code is wrong, expired or already used.
        ThrottledError: There were too many wrong codes.
        LedgerDamagedError: The slot's file is missing, damaged or accessible to other users.
    """
    vault = get_stored_ca_or_raise(authority)
    slot = next(iter(vault.sealed.list_key_slots_of_kinds("totp")), None)
    if slot is None:
        raise errors.NotFoundError(
            "this CA has no TOTP slot",
            hint=t"add one with a passphrase: {Command('certmesh ca slot add totp')}",
        )
    history = _load_totp_history(authority, slot.slot_id)
    recent = _enforce_totp_failure_limit(history, caller.now)
    secret = read_slot_secret(authority.paths, slot)
    attempt = TOTPAttempt(request.code, caller.now, history.last_step)
    try:
        step = verify_totp_code(vault.sealed, slot, secret, attempt)
    except errors.BadCredentialError:
        failures = (*recent, caller.now)
        batch.set_node_local_value(
            LOCAL_CODES,
            encode_untagged_struct(TOTPUnlockHistory(slot.slot_id, history.last_step, failures)),
        )
        log(EventName.CA_UNLOCK_FAILED, slot=slot.slot_id, operator=request.operator)
        if authority.node.is_active_primary:
            batch.append(AuthorityUnlockFailed("totp"), request.operator)
        raise
    opened = seal.unlock_ca_keys_with_slot_secret(vault.sealed, "totp", secret, slot.slot_id)
    batch.set_node_local_value(
        LOCAL_CODES, encode_untagged_struct(TOTPUnlockHistory(slot.slot_id, step, ()))
    )
    if authority.keys.issuer is None:
        activate_unlocked_keys(authority, batch, opened, by=slot.slot_id, operator=request.operator)
    return build_ca_info_view(authority)


def _load_totp_history(authority: AuthorityState, slot_id: str) -> TOTPUnlockHistory:
    raw = authority.ledger.get_local_value(LOCAL_CODES)
    history = decode_untagged_struct(raw, TOTPUnlockHistory) if raw else TOTPUnlockHistory()
    # Failures carry over, so that adding a new slot does not reset the limit.
    return history if history.slot_id == slot_id else TOTPUnlockHistory(slot_id, 0, history.wrong)


def _enforce_totp_failure_limit(
    history: TOTPUnlockHistory, now: UnixSeconds
) -> tuple[UnixSeconds, ...]:
    """Return the times of recent wrong TOTP codes, ignoring far-future ones from clock errors.

    Raises:
        ThrottledError: There were too many wrong codes.
    """
    recent = tuple(at for at in history.wrong if abs(now - at) < WRONG_CODE_WINDOW_S)
    if len(recent) >= WRONG_CODES_MAX:
        wait_s = max(1, WRONG_CODE_WINDOW_S - abs(now - recent[0]))
        raise errors.ThrottledError(
            "too many wrong codes",
            hint=t"wait {wait_s} s, or unlock with the passphrase: {Command('certmesh ca unlock')}",
            retry_after_ms=wait_s * 1000,
        )
    return recent
