"""Verify and restore backups, into either a temporary or a permanent home directory.

A broker subprocess decrypts the backup, so the CLI never sees the CA key.
"""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from broker.cli.commands.backup.diff import check_other_disks, compare_backup_with_mesh
from broker.cli.context import SETTINGS_FILE, CLIContext
from broker.cli.node import rehearsal, subprocesses
from broker.cli.node.home import HEADER, NodeHome, SettingValues, prepare_node_home_directory
from broker.cli.node.options import NodeOptions, build_default_node_settings
from broker.cli.node.settings_file import add_toml_key, parse_toml, remove_toml_key
from broker.cli.user_files import copy_if_unreadable_by_node_user
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.display import root_key, thresholds
from broker.common.display.formatting import format_count
from broker.common.duration import format_age, format_duration
from broker.common.errors import MeshError
from broker.common.host.addresses import is_local_address
from broker.common.runtime.files import ensure_private_directory, write_atomic
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.sentences import Command, Sentence
from broker.common.settings.advertised_addresses import WILDCARD_ADDRESSES, split_host_and_port
from broker.common.settings.loading import parse_settings
from broker.wire.cluster.audit import AuditVerificationResult
from broker.wire.cluster.backup import RestoreParams, RestoreResult
from broker.wire.console_api import DrillCheckResult, build_check
from broker.wire.processes.helper_error import HelperProcessErrorOutput

BACKUP_GLOB = "*.cmbackup"
MACHINE_PATH_SETTINGS = (("node", "data_dir"), ("node", "run_dir"))
"""Settings with paths of the old machine. They are dropped on restore."""


def verify_or_restore_backup(paths: Paths, file: Path, params: RestoreParams) -> RestoreResult:
    """Return a backup's metadata, and restore it into `paths` unless `params.verify_only` is set.

    Raises:
        MeshError: The backup is damaged or from another mesh, or the kit does not decrypt it.
    """
    payload = msgspec.json.encode(params)
    with copy_if_unreadable_by_node_user(file.absolute()) as copy:
        args = ("restore", str(paths.settings), str(copy))
        process = subprocesses.run_python_module_in_subprocess(
            "broker", paths, *args, stdin=payload, progress_text="opening the backup"
        )
    try:
        if process.status == 0:
            return msgspec.json.decode(process.output, type=RestoreResult)
        raise msgspec.json.decode(process.output, type=HelperProcessErrorOutput).to_exception()
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise subprocesses.build_helper_crash_error("broker", process.status, paths) from None


def run_restore_drill(ctx: CLIContext, file: Path | None, kit: str) -> Iterator[DrillCheckResult]:
    """Run the restore drill and yield its steps, stopping at the first failure."""
    file = file or _find_newest_backup(ctx)
    if file is None:
        hint = ctx.format_command("backup create")
        yield build_check("backup", "fail", "no backup found on this host", hint)
        return
    try:
        with create_temporary_node_home() as paths:
            info = verify_or_restore_backup(paths, file, RestoreParams(kit="", verify_only=True))
            yield _check_backup_age(ctx, file, info)
            comparison = tuple(compare_backup_with_mesh(ctx, info))
            yield from comparison
            if any(step.state == "fail" for step in comparison):
                return
            yield check_other_disks(ctx, file, info)
            if not kit:
                hint = Sentence(
                    t"add --kit-file PATH with the recovery kit that `{Command('certmesh init')}` "
                    t"printed"
                )
                yield build_check(
                    "kit", "warn", "no recovery kit given, so the backup was not decrypted", hint
                )
                return
            # The fingerprint has just been compared with the running mesh's.
            params = RestoreParams(kit=kit, unsigned=not info.signed, pin=info.pin)
            restored = verify_or_restore_backup(paths, file, params)
            detail = (
                f"decrypted the backup: {restored.rows} journal entries, "
                f"{format_count(restored.members, 'host')}"
            )
            yield build_check("kit", "ok", detail)
            yield build_check(
                "restored",
                "ok",
                f"{restored.host} of {restored.mesh_name}, in a temporary directory",
            )
            yield _verify_journal(paths)
            yield _build_ca_unlock_check_result(restored)
            yield _check_root_key(restored)
    except MeshError as error:
        yield build_check("restored", "fail", error.detail, error.marked_hint)


def _find_newest_backup(ctx: CLIContext) -> Path | None:
    configured = ctx.settings.backup.directory
    directory = Path(configured) if configured else ctx.paths.data / "backup"
    files = (*directory.glob(BACKUP_GLOB), *ctx.paths.kept_backups.glob(BACKUP_GLOB))
    return max(files, key=lambda path: path.stat().st_mtime, default=None)


def _check_backup_age(ctx: CLIContext, file: Path, info: RestoreResult) -> DrillCheckResult:
    now = wall_clock_s()
    every_s = ctx.settings.backup.every.s
    detail = f"{file.name}, created {format_age(info.created_at, now)}"
    if not info.signed:
        return build_check("backup", "warn", f"{detail}; unsigned because the CA was locked")
    if thresholds.is_backup_overdue(info.created_at, every_s, now):
        late = f"{detail}, but a backup is due every {format_duration(every_s)}"
        return build_check("backup", "warn", late, ctx.format_command("backup create"))
    return build_check("backup", "ok", f"{detail}; intact, with a valid CA signature")


def _verify_journal(paths: Paths) -> DrillCheckResult:
    """Verify the restored ledger as the broker would at its first start."""
    process = subprocesses.run_python_module_in_subprocess(
        "broker", paths, "verify", str(paths.settings), progress_text="reading the journal"
    )
    verdict = msgspec.json.decode(process.output, type=AuditVerificationResult)
    if verdict.first_bad is not None:
        return build_check("journal", "fail", verdict.detail)
    return build_check("journal", "ok", f"{verdict.rows} entries, hash chain verified")


def _build_ca_unlock_check_result(restored: RestoreResult) -> DrillCheckResult:
    """Return the drill result that says whether the restored CA needs a passphrase."""
    if restored.unlocks:
        return build_check("keys", "ok", "the restored CA unlocks automatically")
    return build_check("keys", "ok", "the restored CA can be unlocked with its passphrase")


def _check_root_key(restored: RestoreResult) -> DrillCheckResult:
    if restored.has_root_key:
        return build_check("root key", "ok", "in this backup")
    hint = Sentence(
        t"keep a backup of the host that created the CA, or run {root_key.SHARE_COMMAND} and back "
        t"up again"
    )
    return build_check("root key", "warn", f"not in this backup, and {root_key.NEED}", hint)


@contextmanager
def create_temporary_node_home() -> Iterator[Paths]:
    """Yield the paths of a private temporary home directory, and delete it afterward."""
    with tempfile.TemporaryDirectory(prefix="certmesh-look-") as name:
        home = Path(name)
        home.chmod(0o700)
        (home / "log").mkdir(mode=0o700)
        (home / SETTINGS_FILE).write_text(HEADER, encoding="utf-8")
        yield resolve_node_paths(home / SETTINGS_FILE, parse_settings({}, name))


def find_nonlocal_listen_addresses(settings: str, options: NodeOptions) -> tuple[str, ...]:
    """Return the restored node's listen addresses that do not exist on this machine."""
    overrides = {("node", "name"): "restored", **options.requested_settings()}
    try:
        listen = parse_settings(
            parse_toml(_adapt_restored_settings_to_this_host(settings, overrides), "it"), "it"
        ).listen
    except MeshError:
        return ()
    hosts = dict.fromkeys(
        split_host_and_port(address)[0] for address in (listen.enroll, listen.mesh) if address
    )
    return tuple(
        host for host in hosts if host not in WILDCARD_ADDRESSES and not is_local_address(host)
    )


def prepare_node_home_for_restore(
    home: Path, settings: str, host: str, options: NodeOptions
) -> NodeHome:
    """Prepare the home directory for a restored node.

    An existing settings file is kept. Otherwise the settings come from the backup, without the old
    machine's directories and with `options` applied on top.
    """
    file = home / SETTINGS_FILE
    overrides = {**_keep_ports(options, settings).requested_settings(), ("node", "name"): host}
    is_new_file = not path_checks.exists(file)
    defaults: SettingValues = {}
    if is_new_file:
        text = _adapt_restored_settings_to_this_host(settings, overrides)
        defaults = build_default_node_settings(host) if text == HEADER else {}
        ensure_private_directory(home)
        write_atomic(file, text.encode())
    try:
        prepared = prepare_node_home_directory(home, overrides, defaults)
    except BaseException:
        if is_new_file:
            file.unlink(missing_ok=True)
        raise
    if is_new_file:
        prepared.original_settings = None
    return prepared


def prepare_node_home_for_rehearsal(home: Path, host: str, options: NodeOptions) -> NodeHome:
    """Prepare the home directory for a rehearsal, which takes no settings from the backup."""
    return prepare_node_home_for_restore(home, rehearsal.SETTINGS, host, options)


def _keep_ports(options: NodeOptions, settings: str) -> NodeOptions:
    """Fill in the backup's ports for `--listen`, because the other hosts still connect to them."""
    if not options.listen:
        return options
    try:
        listen = parse_settings(parse_toml(settings, "it"), "it").listen
    except MeshError:
        return options
    return msgspec.structs.replace(
        options,
        enroll_port=options.enroll_port or split_host_and_port(listen.enroll)[1],
        mesh_port=options.mesh_port or split_host_and_port(listen.mesh)[1],
    )


def _adapt_restored_settings_to_this_host(
    text: str, overrides: dict[tuple[str, str], object]
) -> str:
    """Adapt the backup's settings for this machine.

    Return an empty template if they are invalid.
    """
    try:
        raw = parse_toml(text, "the settings in the backup")
        parse_settings(raw, "the settings in the backup")
        # A backup's ledger is always a file, and a node with both kinds does not start.
        for section, key in (*MACHINE_PATH_SETTINGS, ("broker", "database"), *overrides):
            text = remove_toml_key(text, section, key)
        for (section, key), value in reversed(list(overrides.items())):
            text = add_toml_key(text, section, key, value)
    except MeshError:
        return HEADER
    return text
