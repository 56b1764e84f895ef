"""Handlers for on-demand backups and for polling members after a restore."""

from pathlib import Path

from broker.common import errors
from broker.common.sentences import Command
from broker.server.authority.keys import recovery_kit
from broker.server.authority.signing.trust import verify_trust_bundle_from_peer
from broker.server.cluster.backup import listing, schedule
from broker.server.cluster.backup.state import BackupState
from broker.server.cluster.failover import (
    lost_revocations,
    member_queries,
    post_restore,
    replacement_poll,
    twin_search,
)
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.wire.base import Ack
from broker.wire.cluster import backup as wire
from broker.wire.codec import convert_error_to_reply, encode
from broker.wire.ids import Service
from broker.wire.messages import ReplyEnvelope


@handler(by=Service.CONSOLE, remembered=True)
def take_backup(
    backups: BackupState, _batch: Batch, caller: Caller, request: wire.TakeBackup
) -> DeferredReply:
    """Start a backup, and reply once it has been verified and renamed.

    Raises:
        NotFoundError: This node has no CA key.
        ConflictError: No recovery kit could restore the backup.
        MalformedMessageError: The path is not absolute.
        BusyError: A backup is already in progress.
    """
    core = backups.core
    if caller.request_id not in core.waiting:
        _check_can_back_up(backups)
        target = _parse_target_path(request.path)

        def on_backup_done(
            batch: Batch, outcome: schedule.CompletedBackup | errors.MeshError
        ) -> None:
            if isinstance(outcome, errors.MeshError):
                core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(outcome))
                return
            reply = wire.BackupView(outcome.line, outcome.removed)
            # Store the reply so that a retried request does not create a second backup.
            batch.store_reply(caller.request_id, encode(ReplyEnvelope(caller.request_id, reply))[1])
            batch.after_commit.append(lambda: core.resolve_deferred_reply(caller.request_id, reply))
            rollback_error = errors.StorageError(
                "the backup was saved, but could not be recorded in the ledger"
            )
            batch.on_rollback.append(
                lambda: core.resolve_deferred_reply(
                    caller.request_id, convert_error_to_reply(rollback_error)
                )
            )

        schedule.start_backup_in_background(
            backups, target, request.operator, caller.now, on_backup_done
        )
    core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


@handler(by=Service.CONSOLE)
def list_backups(
    backups: BackupState, _batch: Batch, caller: Caller, _request: wire.ListBackups
) -> DeferredReply:
    """List the backups in the configured directory, reading them in a background thread."""
    core = backups.core
    directory = schedule.get_backup_directory(backups)
    every_s = backups.settings.backup.every.s
    next_at = schedule.get_next_backup_time(backups, caller.now)
    membership = backups.node.membership
    mesh_identity = (membership.mesh_id, membership.pin) if membership is not None else ("", "")
    kit_id = schedule.get_kit_id(backups)

    def on_done(_batch: Batch, outcome: object) -> None:
        if isinstance(outcome, tuple):
            reply = wire.BackupListView(outcome, str(directory), every_s, next_at, kit_id)
            core.resolve_deferred_reply(caller.request_id, reply)
            return
        error = (
            outcome
            if isinstance(outcome, errors.MeshError)
            else errors.InternalError(f"{outcome!r}")
        )
        core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(error))

    if caller.request_id not in core.waiting:
        core.background.run_in_dedicated_thread(
            lambda: listing.list_all(directory, backups.paths.kept_backups, *mesh_identity), on_done
        )
    core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


@handler(by=Service.ROSTER_SYNC)
def list_members_to_poll_after_restore(
    backups: BackupState, batch: Batch, caller: Caller, _request: wire.GetRestorePollPlan
) -> wire.PostRestoreBundleQueryPlan:
    """Return the members to poll for their newest bundle after a restore."""
    failover = backups.failover
    endpoints = post_restore.pick_endpoints_to_poll(failover, caller.now_ms)
    inquiries = post_restore.pick_inquiries(failover, endpoints, caller.now_ms)
    endpoints = endpoints or member_queries.pick_due_for_fetch(failover, caller.now_ms)
    if not endpoints and not inquiries and failover.replacement_poll.due:
        return replacement_poll.take_round(failover, batch, caller)
    queries = tuple(
        wire.PostRestoreMemberToQuery(
            one.host,
            one.addresses,
            one.enroll_port,
            one.server_name,
            server_id=failover.restored.poll.get_expected_id(one.host) if failover.restored else "",
        )
        for one in endpoints
    )
    return wire.PostRestoreBundleQueryPlan(queries, inquiries=inquiries)


@handler(by=Service.ROSTER_SYNC)
def record_inquiry_answer(
    backups: BackupState, batch: Batch, caller: Caller, request: wire.ReportInquiryAnswer
) -> Ack:
    post_restore.record_inquiry_answer(backups.failover, batch, request, caller.now_ms)
    return Ack()


@handler(by=Service.ROSTER_SYNC)
def record_member_bundle_after_restore(
    backups: BackupState,
    batch: Batch,
    caller: Caller,
    request: wire.SubmitBundleFetchedAfterRestore,
) -> Ack:
    """Verify and process a trust bundle fetched from a member to recover lost revocations.

    The bundle is verified against the pinned root. An invalid one counts as no reply.

    Raises:
        BundleRejectedError: Verification failed.
    """
    failover = backups.failover
    host = request.host
    body = None
    try:
        if request.bundle:
            body = verify_trust_bundle_from_peer(backups.authority, request.bundle, caller.now)
    finally:
        if body is None and not replacement_poll.record_answer(
            failover, batch, request, None, caller
        ):
            post_restore.record_poll_failure(failover, host)
            member_queries.record_fetch_result(failover, batch, host, answered=False)
    if body is None:
        return Ack()
    twin_search.record_bundle(failover, body, caller.now_ms)
    if backups.node.hold_reason() and not request.member_id:
        post_restore.record_poll_answer(failover, batch, host, body, request.bundle)
    elif not replacement_poll.record_answer(failover, batch, request, body, caller):
        lost_revocations.recover_from_member_bundle(failover, batch, caller, host, body)
    return Ack()


def _parse_target_path(path: str) -> Path | None:
    if not path:
        return None
    target = Path(path)
    if not target.is_absolute() or "\0" in path:
        raise errors.MalformedMessageError(
            "the backup path must be absolute",
            hint="give an absolute path, or omit it to use the backup directory",
        )
    return target


def _check_can_back_up(backups: BackupState) -> None:
    if backups.authority.keys.vault is None:
        if backups.node.membership is None:
            raise errors.NoMeshError(
                "this host is not part of a mesh", hint=Command("certmesh init NAME")
            )
        raise errors.NotFoundError(
            f"{backups.node.host} has no CA key, so there is nothing to back up",
            hint="run this on the primary or on a standby",
        )
    recovery_kit.require_usable(backups.authority, backups.node.require_key_holder_role())
