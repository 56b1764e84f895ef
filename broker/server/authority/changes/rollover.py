"""CA rollover handlers (start, status, finish, abort) and automatic retirement of the old CA.

Each step is a journal entry, and that entry is authoritative: keys on disk, trust anchors and
certificates follow it (see `authority.signing.trust`). The next CA's keys are generated and sealed
in a background thread and written to disk before the entry that announces them. Standbys then fetch
them (see `authority.keys.rollover_keys`).
"""

from broker.common import errors
from broker.common.certfiles import root_limits
from broker.common.certfiles.ca_certificate import has_critical_name_constraints
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import truncate
from broker.common.units import Millis, UnixSeconds
from broker.server.authority.changes import rollover_effects, rollover_readiness, ssh_rollover
from broker.server.authority.changes.rollover_new_ca import (
    NextCAParams,
    NextCAResult,
    create_next_ca,
)
from broker.server.authority.keys import (
    enrollment_secret,
    inactive_ca_keys,
    machine_key,
    recovery_kit,
    root_key,
)
from broker.server.authority.keys import rollover_phases as phases
from broker.server.authority.keys.cross_certificate_status import (
    external_chain_limits_path_length,
    find_domain_that_all_cas_permit,
)
from broker.server.authority.keys.rollover_keys import has_ca_key, require_next_ca_wrapping_key
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.keys.vault import INACTIVE_PIN_DIGITS
from broker.server.authority.names.policy import journal_policy_change, require_additions_limited
from broker.server.authority.signing.bundle import get_or_sign_trust_bundle
from broker.server.authority.signing.trust import sync_trusted_roots_and_notify_workers
from broker.server.authority.signing.unlock import get_stored_ca_or_raise
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.ledger.rows import MeshRow, RolloverRow
from broker.server.rules.pki.authority import CAProfile
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.seal_format import make_argon2_cost
from broker.server.rules.policy.rules import add_domains_and_networks
from broker.wire.authority import rollover
from broker.wire.authority.root_kind import RootKind
from broker.wire.base import ErrorReply
from broker.wire.codec import convert_error_to_reply, encode
from broker.wire.command_spans import pack
from broker.wire.events import BundleChanged
from broker.wire.ids import Host, Service
from broker.wire.journal import facts
from broker.wire.messages import ReplyEnvelope

LIMITER_KEY = "rollover"
"""Rate limiter key for wrong passphrases."""
INVITES_MAX = 10_000
PATTERNS_LENGTH_MAX = 400
ACTOR = "broker"


@handler(by=Service.CONSOLE, forward=True)
def get_rollover_status(
    authority: AuthorityState, _batch: Batch, caller: Caller, _request: rollover.GetRollover
) -> rollover.RolloverView:
    """Return the rollover status. Any key holder can answer; the primary has the most detail."""
    authority.node.require_key_holder_role()
    return _build_rollover_view(authority, caller.now)


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def start_rollover(
    authority: AuthorityState, _batch: Batch, caller: Caller, request: rollover.StartRollover
) -> rollover.RolloverView | DeferredReply:
    """Create the next CA and announce its root.

    Raises:
        ConflictError: A rollover is in progress, this machine's clock is earlier than the current
            CA's notBefore, or a standby could not be given the next key.
        BadPassphraseError: The passphrase does not unlock the current keys; nothing was created.
        PolicyRefusedError: An additional name or network is malformed, or voids the limits.
        WithheldError: Another primary may exist.
    """
    core = authority.core
    if caller.request_id in core.waiting:
        core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
        return DEFERRED
    mesh = require_can_start(authority, caller.now_ms, caller.now)
    vault = authority.keys.vault
    assert vault is not None
    core.limiter.raise_if_local_auth_locked_out(LIMITER_KEY, caller.now_ms)
    if authority.trust.is_creating_ca:
        raise errors.BusyError("the next CA is already being created", retry_after_ms=1000)
    _delete_ca_keys_not_in_journal(authority)
    profile = _build_next_ca_profile(authority, mesh, request)

    cost = make_argon2_cost(authority.settings.ca.kdf_memory, authority.settings.ca.kdf_passes)
    has_path_limit = external_chain_limits_path_length(authority, mesh.pin)
    params = NextCAParams(
        vault,
        profile,
        request.passphrase,
        mesh.recovery_key,
        cost,
        caller.now,
        root_key.find_copies(authority, vault),
        request.kit,
        has_path_limit,
        request.without_kit,
        shares_root_key=bool(authority.ledger.list_shared_root_keys(mesh.pin)),
        domain=find_domain_that_all_cas_permit(authority),
    )

    def create_ca() -> NextCAResult:
        return create_next_ca(params, authority.paths, core.random_bytes)

    def on_next_ca_created(batch: Batch, outcome: object) -> None:
        authority.trust.is_creating_ca = False
        if isinstance(outcome, NextCAResult) and authority.keys.vault is not vault:
            # The new CA was sealed for the previous slots, one of which may have been removed on
            # purpose.
            outcome = errors.ConflictError(
                "the CA files changed while the next CA was being created",
                hint="start the rollover again",
            )
        _complete_rollover_start(authority, batch, caller, request.operator, outcome)

    if not core.background.submit(create_ca, on_next_ca_created):
        raise errors.BusyError("too many background jobs are queued", retry_after_ms=1000)
    authority.trust.is_creating_ca = True
    core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def finish_rollover(
    authority: AuthorityState, batch: Batch, caller: Caller, request: rollover.FinishRollover
) -> rollover.RolloverView:
    """Switch signing to the next CA, and add the domains and networks of `start` to the policy.

    Unused invites pin the old root, so a joining host could no longer verify the enrollment
    endpoint. They are revoked, and the reply reports how many.

    Raises:
        ConflictError: An online member lacks the next root, a key holder lacks the next key, or an
            offline SSH host does not trust the next CA.
    """
    policy = authority.node.require_active_primary_role().policy
    authority.get_unlocked_issuer_or_raise()
    authority.node.require_no_other_primary_possible(caller.now_ms)
    phases.get_next_rollover_phase(_get_rollover_phase(authority), phases.RolloverStep.FINISH)
    row = authority.node.rollover()
    assert row is not None
    key = require_next_ca_wrapping_key(authority, row.pin)
    lacking = rollover_readiness.list_standbys_without_next_ca_key(authority, row)
    readiness = rollover_readiness.compute_rollover_readiness(authority, row, caller.now)
    advice: Wording = rollover_readiness.advise_on_standbys_lacking_next_key(
        authority, row, lacking
    )
    advice = advice or rollover_readiness.format_timer_member_advice(authority, readiness)
    phases.check_rollover_can_finish(
        readiness,
        lacking,
        advice or ssh_rollover.format_host_advice(authority, row, readiness),
    )
    if not request.force:
        phases.check_no_ssh_host_is_cut_off(
            ssh_rollover.list_offline_without_next_ca(authority.node, row, readiness, caller.now)
        )
    rows = authority.ledger.invites(INVITES_MAX)
    invites = tuple(
        row.invite_id for row in rows if row.state == "open" and row.expires_at > caller.now
    )
    reusable = authority.ledger.list_reusable_invites_in_force(caller.now)
    effect = _describe_effect_on_invites_and_joins(
        len(invites),
        [invite.pattern for invite in reusable],
        authority.ledger.count_pending_approvals(),
        "would be" if request.dry_run else "were",
    )
    widened = add_domains_and_networks(policy, *rollover_effects.list_additions(row))
    if request.dry_run:
        return _build_rollover_view(authority, caller.now, effect)
    # Sign the old CA's final bundle, which nodes that are offline now can still verify later.
    get_or_sign_trust_bundle(authority, batch, caller.now)
    for invite_id in (*invites, *(invite.invite_id for invite in reusable)):
        batch.append(facts.InviteRevoked(invite_id), request.operator)
    fact = facts.RolloverFinished(pin=row.pin, retired_pin=row.retiring_pin)
    _record_rollover_step(authority, batch, caller, fact, request.operator)
    journal_policy_change(batch, policy, widened, request.operator)
    enrollment_secret.reencrypt(authority, batch, key, request.operator)
    log(EventName.CA_ROLLOVER_FINISHED, pin=row.pin, operator=request.operator)
    return _build_rollover_view(authority, caller.now, effect)


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def abort_rollover(
    authority: AuthorityState, batch: Batch, caller: Caller, request: rollover.AbortRollover
) -> rollover.RolloverView:
    """Cancel the rollover and destroy the next CA's keys.

    Raises:
        ConflictError: No rollover is in progress, or the next CA is already active.
    """
    authority.node.require_active_primary_role()
    authority.node.require_no_other_primary_possible(caller.now_ms)
    phases.get_next_rollover_phase(_get_rollover_phase(authority), phases.RolloverStep.ABORT)
    row = authority.node.rollover()
    assert row is not None
    _record_rollover_step(
        authority, batch, caller, facts.RolloverAborted(row.pin), request.operator
    )
    log(EventName.CA_ROLLOVER_ABORTED, pin=row.pin, operator=request.operator)
    return _build_rollover_view(authority, caller.now)


def retire_old_ca_if_unused(
    authority: AuthorityState, batch: Batch, now_ms: Millis, now: UnixSeconds
) -> None:
    """Retire the old CA once no active member presents a valid certificate from it.

    Each call checks one page of members, so it stays fast in a mesh of any size.
    """
    row = authority.node.rollover()
    if (
        row is None
        or row.phase != "switched"
        or not authority.node.is_active_primary
        or authority.keys.issuer is None
    ):
        return
    try:
        authority.node.require_no_other_primary_possible(now_ms)
    except errors.MeshError:
        return
    trust = authority.trust
    if not trust.scan_cursor and (
        authority.ledger.find_host_with_cert_issued_before(row.switched_sequence, now)
        or rollover_readiness.format_guests_on_old_ca(authority, row, now)
        or ssh_rollover.list_holders_relying_on_ca(authority.node, row.retiring_pin, now)
    ):
        return
    has_old_certificates, trust.scan_cursor = rollover_readiness.find_member_on_old_ca(
        authority, row, trust.scan_cursor, now
    )
    if has_old_certificates or trust.scan_cursor:
        return
    assert authority.keys.opened is not None
    enrollment_secret.reencrypt(authority, batch, authority.keys.opened.wrapping_key, ACTOR)
    batch.append(facts.RolloverOldRootRetired(row.retiring_pin), ACTOR)
    batch.publish(BundleChanged(authority.ledger.get_last_bundle_change_sequence()))
    log(EventName.CA_ROLLOVER_RETIRED, pin=row.retiring_pin)


def _get_rollover_phase(authority: AuthorityState) -> rollover.RolloverPhase:
    row = authority.node.rollover()
    if row is None or row.phase not in {"trusting", "switched"}:
        return "none"
    return "trusting" if row.phase == "trusting" else "switched"


def require_can_start(authority: AuthorityState, now_ms: Millis, now: UnixSeconds) -> MeshRow:
    mesh = authority.node.require_active_primary_role()
    authority.get_unlocked_issuer_or_raise()
    authority.node.require_no_other_primary_possible(now_ms)
    phases.get_next_rollover_phase(_get_rollover_phase(authority), phases.RolloverStep.START)
    phases.check_rollover_can_start(machine_key.find_unverified_standbys(authority, now))
    recovery_kit.require_unrevoked(authority.node, mesh)
    return mesh


def _delete_ca_keys_not_in_journal(authority: AuthorityState) -> None:
    """Delete stored CA keys that no journal entry refers to.

    They are left over from an interrupted `ca rollover start`.
    """
    known = {authority.node.require_active_primary_role().pin[:INACTIVE_PIN_DIGITS]}
    for row in authority.ledger.rollovers():
        known |= {row.pin[:INACTIVE_PIN_DIGITS], row.retiring_pin[:INACTIVE_PIN_DIGITS]}
    for pin in inactive_ca_keys.list_fingerprint_prefixes(authority.paths.authority):
        if pin not in known:
            inactive_ca_keys.delete_inactive_ca_and_keys(authority.paths.authority, pin)


def _build_next_ca_profile(
    authority: AuthorityState, mesh: MeshRow, request: rollover.StartRollover
) -> CAProfile:
    permitted = add_domains_and_networks(mesh.policy, request.names, request.networks)
    require_additions_limited(mesh.policy, permitted)
    vault = get_stored_ca_or_raise(authority)
    issuing = parse_der_certificate(vault.issuing)
    return CAProfile(
        mesh_id=mesh.mesh_id,
        mesh_name=mesh.name,
        permitted_names=permitted.names,
        permitted_networks=permitted.networks,
        root_lifetime_s=authority.settings.ca.root_lifetime.s,
        issuer_lifetime_s=authority.settings.ca.issuer_lifetime.s,
        generation=len(authority.ledger.rollovers()) + 2,
        critical_constraints=has_critical_name_constraints(issuing),
        root_kind=_choose_root_kind(request, vault.root),
        crl_url=mesh.policy.crl_url,
    )


def _choose_root_kind(request: rollover.StartRollover, root: bytes) -> RootKind:
    if request.constrain_root is None:
        return request.root_kind or root_limits.read_kind(parse_der_certificate(root))
    kind: RootKind = "policy" if request.constrain_root else "unlimited"
    if request.root_kind not in {None, kind}:
        raise errors.PolicyRefusedError(
            f"constrain_root asks for the root kind {kind}, but root_kind is {request.root_kind}",
            hint="send only root_kind",
        )
    return kind


def _complete_rollover_start(
    authority: AuthorityState, batch: Batch, caller: Caller, operator: str, outcome: object
) -> None:
    """Announce the new CA if the rollover is still allowed, and reply after the commit."""
    core = authority.core
    try:
        reply = _try_to_journal_start(authority, batch, caller, operator, outcome)
    except errors.StorageError as failure:
        core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(failure))
        raise
    except errors.MeshError as error:
        core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(error))
        return
    rollback_error = convert_error_to_reply(errors.StorageError("no rollover was started"))
    batch.after_commit.append(lambda: core.resolve_deferred_reply(caller.request_id, reply))
    batch.on_rollback.append(lambda: core.resolve_deferred_reply(caller.request_id, rollback_error))


def _try_to_journal_start(
    authority: AuthorityState, batch: Batch, caller: Caller, operator: str, outcome: object
) -> rollover.RolloverView | ErrorReply:
    if isinstance(outcome, errors.BadPassphraseError):
        authority.core.limiter.record_local_auth_failure(LIMITER_KEY, caller.now_ms)
    if isinstance(outcome, errors.MeshError):
        return convert_error_to_reply(outcome)
    if not isinstance(outcome, NextCAResult):
        log(EventName.CA_ROLLOVER_ABORTED, detail=f"cannot create the next CA: {outcome!r}")
        return convert_error_to_reply(
            errors.InternalError("cannot create the next CA", hint="see log/broker.log")
        )
    mesh = require_can_start(authority, caller.now_ms, caller.now)
    if mesh.pin != outcome.fact.retiring_pin:
        raise errors.ConflictError(
            "the active CA changed while the next CA was being created",
            hint="start the rollover again",
        )
    _record_rollover_step(authority, batch, caller, outcome.fact, operator)
    log(EventName.CA_ROLLOVER_STARTED, pin=outcome.fact.pin, operator=operator)
    view = _build_rollover_view(authority, caller.now)
    # The client retries if the reply is lost, and deferred replies are not stored automatically.
    batch.store_reply(caller.request_id, encode(ReplyEnvelope(caller.request_id, view))[1])
    return view


def _record_rollover_step(
    authority: AuthorityState, batch: Batch, caller: Caller, record: facts.AnyFact, operator: str
) -> None:
    batch.append(record, operator)
    batch.publish(BundleChanged(authority.ledger.get_last_bundle_change_sequence()))
    batch.after_commit.append(
        lambda: sync_trusted_roots_and_notify_workers(authority, batch, caller.now_ms, caller.now)
    )


def _describe_effect_on_invites_and_joins(
    invites: int, patterns: list[str], pending: int, verb: str
) -> Wording:
    """Describe how finishing the CA rollover affects unused invites and pending joins."""
    parts = []
    if invites:
        parts.append(
            f"unused invites ({invites}) pin the old root and {verb} revoked: create new ones"
        )
    if patterns:
        parts.append(
            f"the reusable invites for {truncate(', '.join(patterns), PATTERNS_LENGTH_MAX)} pin "
            f"the old root and {verb} revoked: put new ones into your templates"
        )
    if pending:
        parts.append(f"{pending} enrollments are awaiting approval and must be restarted afterward")
    return "; ".join(parts)


def _build_rollover_view(
    authority: AuthorityState, now: UnixSeconds, detail: Wording = ""
) -> rollover.RolloverView:
    row = authority.node.rollover()
    mesh = authority.node.require_key_holder_role()
    if row is None:
        return rollover.RolloverView(
            "none", mesh.pin, "", None, 0, authority.ledger.member_count(), (), ()
        )
    readiness: phases.RolloverReadiness = rollover_readiness.compute_rollover_readiness(
        authority, row, now
    )
    lacking = (
        rollover_readiness.list_standbys_without_next_ca_key(authority, row)
        if row.phase == "trusting" and authority.node.is_active_primary
        else ()
    )
    ssh_away = ssh_rollover.list_offline_without_next_ca(authority.node, row, readiness, now)
    progress = (
        rollover_readiness.explain_why_old_ca_is_not_retired(authority, row, now)
        if row.phase == "switched"
        else _describe_rollover_progress(authority, row, readiness, lacking, ssh_away)
    )
    domains, networks = rollover_effects.list_additions(row)
    return rollover.RolloverView(
        phase=_get_rollover_phase(authority),
        pin=mesh.pin,
        next_pin=row.pin,
        started_at=UnixSeconds(row.started_at),
        trusting=readiness.ready,
        members=readiness.members,
        lacking=readiness.online_not_ready[: phases.HOSTS_IN_STATUS_MAX],
        away=readiness.offline_not_ready[: phases.HOSTS_IN_STATUS_MAX],
        standbys_lacking=lacking,
        ssh_away=ssh_away[: phases.HOSTS_IN_STATUS_MAX],
        additions=(*domains, *networks),
        **pack(
            detail=detail or progress,
            outside=rollover_effects.describe_external_clients(authority.ledger, row),
            ssh=ssh_rollover.describe_next_step(authority.node, row),
            cut_off=rollover_effects.describe_cut_off(
                authority.ledger, row.retiring_pin, now, is_switched=row.phase == "switched"
            ),
        ),
    )


def _describe_rollover_progress(
    authority: AuthorityState,
    row: RolloverRow,
    readiness: phases.RolloverReadiness,
    lacking: tuple[Host, ...],
    ssh_away: tuple[Host, ...],
) -> Wording:
    if authority.node.is_active_primary and not has_ca_key(authority, row.pin):
        return Sentence(
            t"{authority.node.host} does not have the next CA key; for instructions, run: "
            t"{Command('certmesh ca rollover finish')}"
        )
    if prerequisite := rollover_readiness.advise_on_standbys_lacking_next_key(
        authority, row, lacking
    ):
        return prerequisite
    if lacking:
        return "standbys fetch the next CA key automatically as soon as they reach the primary"
    if advice := ssh_rollover.format_host_advice(authority, row, readiness):
        return advice
    if readiness.online_not_ready:
        return (
            "hosts receive the next root with the next bundle, and their services at the next "
            "renewal"
        )
    is_ready = Sentence(
        t"all online hosts trust the next root: {Command('certmesh ca rollover finish')}"
    )
    return phases.OFFLINE_SSH_HOSTS_ADVICE if ssh_away else is_ready
