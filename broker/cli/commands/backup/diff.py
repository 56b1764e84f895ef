"""Compare a backup with the running mesh.

A backup that decrypts correctly can still be outdated by a CA rollover or by hosts that joined
after it was created.
"""

from collections.abc import Iterator
from pathlib import Path

from broker.cli.commands.host.table import MemberQuery, fetch_members
from broker.cli.context import CLIContext
from broker.cli.node.confirm_mesh_destruction import load_own_membership
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.common.display import backup_copies, standby_text
from broker.common.errors import MeshError
from broker.common.sentences import Sentence
from broker.common.text import abbreviate_list
from broker.wire.cluster.backup import (
    RestoreResult,
    describe_rollover_effect,
)
from broker.wire.console_api import DrillCheckResult, build_check
from broker.wire.node import StatusView

MAX_HOSTS_SHOWN = 8
ALL_MEMBERS_QUERY = MemberQuery(
    after="", limit=1_000_000, order="host", expiring_s=None, state="", role=""
)


def compare_backup_with_mesh(ctx: CLIContext, backup: RestoreResult) -> Iterator[DrillCheckResult]:
    """Yield drill steps that compare a backup with the running mesh, stopping at a failure."""
    membership = load_own_membership(ctx)
    hint = ctx.format_command("backup create")
    if backup.mesh_id != membership.mesh_id:
        detail = (
            f"the backup is from a different mesh ({backup.mesh_name}); this mesh is "
            f"{membership.mesh_name}"
        )
        yield build_check("this mesh", "fail", detail, hint)
        return
    is_usable = membership.pin in {backup.pin, backup.next_pin}
    if problem := describe_rollover_effect(backup.pin, backup.next_pin, membership.pin):
        yield build_check("this mesh", "warn" if is_usable else "fail", problem, hint)
    else:
        yield build_check("this mesh", "ok", "the hosts trust the CA in this backup")
    if is_usable:
        yield _check_for_newer_members(ctx, backup)


def _check_for_newer_members(ctx: CLIContext, backup: RestoreResult) -> DrillCheckResult:
    """Check for hosts that joined after the backup. A restored CA would not accept them."""
    try:
        members = fetch_members(ctx.create_api_client(), ALL_MEMBERS_QUERY).members
    except MeshError as error:
        return build_check(
            "joined since", "skip", f"cannot list the hosts: {error.detail}", error.marked_hint
        )
    active = (member for member in members if member.state != "revoked")
    new_hosts = [member.host for member in active if (member.joined_at or 0) > backup.created_at]
    if not new_hosts:
        return build_check("joined since", "ok", "no host has joined since the backup")
    noun, have = ("hosts", "they have") if len(new_hosts) > 1 else ("host", "it has")
    summary = (
        f"{len(new_hosts)} {noun} joined since the backup: "
        f"{abbreviate_list(new_hosts, MAX_HOSTS_SHOWN)}"
    )
    detail = f"{summary}; after a restore {have} to join again"
    return build_check("joined since", "warn", detail, ctx.format_command("backup create"))


def check_other_disks(ctx: CLIContext, file: Path, backup: RestoreResult) -> DrillCheckResult:
    """Check that something to restore would outlive the CA's disk."""
    name = "elsewhere"
    if backup.host != load_own_membership(ctx).host:
        return build_check(name, "ok", f"this file is not on {backup.host}, which made it")
    try:
        view = ctx.create_api_client().get("/v1/status?limit=1", StatusView)
    except MeshError as error:
        return build_check(
            name, "skip", f"cannot list the copies: {error.detail}", error.marked_hint
        )
    copies = view.backup_copies
    if backup_copies.has_recent(copies, view.now):
        return build_check(name, "ok", backup_copies.describe(copies, view.now))
    if any(line.state == "ready" for line in standby_text.list_standbys(view.standbys)):
        return build_check(name, "ok", "another key holder has the CA too")
    if _get_device(file) != ctx.paths.data.stat().st_dev:
        return build_check(name, "ok", "this file is on another file system than the CA")
    if backup_copies.has_usable(copies):
        detail = f"every copy is long out of date. {backup_copies.describe(copies, view.now)}"
        hint = Sentence(
            t"start those hosts, or choose others: {ctx.format_command('backup copies HOST')}"
        )
        return build_check(name, "warn", detail, hint)
    detail = "every known backup is on the CA's own disk, and would be lost with it"
    if copies and any(holder.needs_other_kit for holder in copies.holders):
        detail = "the current recovery kit does not open the members' copies"
    command = "backup copies" if copies and copies.mode != "off" else "backup copies auto"
    hint = Sentence(
        t"test a backup on other storage, or let members keep one: {ctx.format_command(command)}"
    )
    return build_check(name, "warn", detail, hint)


def _get_device(file: Path) -> int:
    """Ask about the directory, because on an overlay a file can have another device number."""
    with run_as_root_if_started_as_root():  # the node's user may not be allowed to enter it
        return file.resolve().parent.stat().st_dev
