"""`certmesh cert add|list|remove`: per-service certificates, each with a separate key."""

import os
import shlex
import shutil
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path
from typing import Any, get_args

import click
import msgspec

from broker.cli.api.client import APIClient, quote_path_segment
from broker.cli.commands.certificates.destination import (
    check_certificate_copy_directory,
    read_regular_file_with_size_limit,
    require_no_unrelated_files_overwritten,
)
from broker.cli.context import CLIContext
from broker.cli.node.certificates import LeafSummary, read_last_deployment_result, read_leaf_summary
from broker.cli.options import DURATION, CommandWithGlobalOptions, pass_session
from broker.cli.probe_option import probe_option
from broker.cli.service.polkit import (
    check_hook_can_run_as_user,
    find_polkit_grant_for_command,
    install_polkit_rule_for_hook,
    remove_polkit_rule_for_hook,
)
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.terminal.prompt import ask_yes_no
from broker.clock import wall_clock_s
from broker.errors import (
    ConflictError,
    MalformedMessageError,
    MeshError,
    NotFoundError,
    NotPrimaryError,
)
from broker.runtime.duration import format_due_in
from broker.runtime.exit_codes import Exit
from broker.runtime.files import (
    ensure_private_directory,
    replace_file_without_fsync,
    write_atomic_keep_group_read,
)
from broker.runtime.formatting import format_rfc3339
from broker.runtime.service_files import find_service_certificates_directory
from broker.wire.console_api import CertificateView
from broker.wire.guests import (
    SERVICE_ERROR_FILE,
    AuthorizeServiceCertificateBody,
    GuestUse,
    GuestView,
    KeyType,
    ServiceCertificateConfig,
)
from broker.wire.hostname import is_dns_name, normalize_dns_name
from broker.wire.json_files import decode_json

FIRST_ISSUE_TIMEOUT_MS = 30_000
"""The node processes service certificates every few seconds."""
WAIT_MS_MAX = 300_000


@click.command("add", cls=CommandWithGlobalOptions)
@click.argument("label", metavar="SERVICE")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="NAME",
    help="Name to include (on the primary only). Repeatable.",
)
@click.option(
    "--use", type=click.Choice(("server", "client")), help="Certificate usage (default: server)."
)
@click.option(
    "--to", "place", default="", metavar="DIR", help="Copy the certificate, CA and CRL to DIR."
)
@click.option(
    "--user",
    "owner",
    default="",
    metavar="USER[:GROUP]",
    help="Owner of the copies, by name or number (only if the node runs as root).",
)
@click.option("--group-readable", is_flag=True, help="Let the group read the copies, even the key.")
@click.option("--run-as", default="", help="Run COMMAND as this user, like `hook add --user`.")
@click.option(
    "--crl-reload/--no-crl-reload",
    default=None,
    help="Also run COMMAND for a new CRL (default: with --to, or if COMMAND is a reload).",
)
@click.option(
    "--key", type=click.Choice(get_args(KeyType)), default="p256", help="Key type (default: p256)."
)
@click.option(
    "--dns-common-name",
    is_flag=True,
    help="Use the first DNS name as the common name, for devices that check nothing else.",
)
@probe_option("Verify that this port serves each new certificate. Repeatable.")
@click.option(
    "--probe-wait", type=DURATION, help="How long the port may take (default: 10s, at most 5m)."
)
@click.option(
    "--hook-timeout", type=DURATION, help="How long COMMAND may run (default: 30s, at most 5m)."
)
@pass_session
def add(ctx: CLIContext, /, *, names: tuple[str, ...], use: GuestUse | None, **options: Any) -> int:
    """Add a separate certificate for a service or a device.

    Example:  certmesh cert add wiki --name wiki.home.arpa -- systemctl reload wiki

    COMMAND makes the service load a new certificate. An operator must grant the names: with --name
    if this node is the primary, or otherwise with certmesh guest grant on the primary. Repeat the
    command to replace its options or to pick up newly granted names.
    """
    config = _build_service_certificate_config(options)
    label = config.label
    if config.place:
        check_certificate_copy_directory(ctx, config)
    check_hook_can_run_as_user(ctx.settings, config.run_as)
    api = ctx.create_api_client()
    host = api.get("/v1/certificate", CertificateView).host
    directory = find_service_certificates_directory(ctx.paths, host)
    if config.place:
        others = list(filter(None, map(_read_service_certificate_config, directory.glob("*.json"))))
        requested = [_normalize_name(name) for name in names]
        require_no_unrelated_files_overwritten(
            config, requested, others, ctx.paths.certificates / host
        )
    is_granted = not names or _try_grant_names_to_service(
        api, label, AuthorizeServiceCertificateBody(names, use)
    )
    _ensure_directory(directory)
    _ensure_directory(directory / label)
    # The file stays empty until the node handles the request. The node then deletes it on success
    # or writes the error to it.
    replace_file_without_fsync(directory / label / SERVICE_ERROR_FILE, b"")
    write_atomic_keep_group_read(directory / f"{label}.json", msgspec.json.encode(config))
    _add_polkit_rule(ctx, config)
    error = _wait_for_service_cert_issuance(ctx, directory / label, config)
    live = directory / label / "live"
    leaf = _read_live_leaf(directory / label)
    if leaf is None:
        if not is_granted and (error is None or "guest grant" in error):
            name_options = _format_repeated_cli_option("--name", names)
            advice = f"certmesh guest grant {label} --to {host} {name_options}"
            error = f"its names have not been granted (run on the primary: {advice})"
        raise _build_cert_add_incomplete_error(ctx, f"{label} has no certificate yet", error)
    delivery = read_last_deployment_result(directory / label).state
    is_unconfirmed = bool(error and config.probes) and delivery == "installed"
    if error != "" and not is_unconfirmed:
        raise _build_cert_add_incomplete_error(
            ctx, f"the certificate of {label} is not deployed", error
        )
    if missing := [name for name in names if _normalize_name(name) not in leaf.names]:
        raise ConflictError(
            f"the certificate of {label} lacks {', '.join(missing)}",
            hint=f"run on the primary: certmesh guest names {label} "
            f"{_format_repeated_cli_option('--add', missing)}; then repeat this command",
        )
    files = config.place or str(live)
    if ctx.json:
        payload = {"service": label, "not_after": format_rfc3339(leaf.not_after), "files": files}
        ctx.screen.print_json("cert-add", payload)
    else:
        ctx.screen.line(f"issued a certificate for {label}: {', '.join(leaf.names)}")
        ctx.screen.line(f"the files are in {files}; this node renews them automatically")
        if delivery == "served":
            ctx.screen.line(f"verified at {', '.join(config.probes)}")
    if error:
        ctx.screen.warn(error)
    return Exit.ATTENTION if error else Exit.OK


def _build_service_certificate_config(options: dict[str, Any]) -> ServiceCertificateConfig:
    """Validate the options of `cert add` against each other."""
    label = options["label"]
    if not is_dns_name(label):
        raise click.UsageError("SERVICE must be a short name made of letters, digits and hyphens")
    if label.endswith(".json"):
        raise click.UsageError(f"SERVICE must not end in .json: {label}")
    for name, option, needed, usage in (
        ("owner", "--user", "place", "--to DIR"),
        ("group_readable", "--group-readable", "place", "--to DIR"),
        ("probe_wait", "--probe-wait", "probes", "--probe TARGET"),
        ("hook_timeout", "--hook-timeout", "command", "a COMMAND"),
        ("crl_reload", "--crl-reload", "command", "a COMMAND"),
    ):
        if options[name] and not options[needed]:
            raise click.UsageError(f"{option} requires {usage}")
    for name in ("probe_wait", "hook_timeout"):
        if (duration := options.pop(name)) is not None:
            if not 0 < duration.ms <= WAIT_MS_MAX:
                raise click.UsageError(f"--{name.replace('_', '-')} must be between 1ms and 5m")
            options[f"{name}_ms"] = duration.ms
    if options["place"]:
        options["place"] = str(Path(options["place"]).expanduser().absolute())
    return ServiceCertificateConfig(**options)


def _wait_for_service_cert_issuance(
    ctx: CLIContext, service_dir: Path, config: ServiceCertificateConfig
) -> str | None:
    """Wait for the node to set up a service certificate; return its error, or "" on success.

    Return None on timeout.
    """

    def read_error() -> str | None:
        try:
            return (service_dir / SERVICE_ERROR_FILE).read_text(encoding="utf-8") or None
        except FileNotFoundError:
            # The node may just have moved the directory, and left a symlink to follow.
            return "" if service_dir.is_dir() else None

    timeout_ms = FIRST_ISSUE_TIMEOUT_MS
    timeout_ms += config.hook_timeout_ms if config.command else 0
    timeout_ms += config.probe_wait_ms if config.probes else 0
    return poll_until_result_or_timeout(read_error, ctx.get_timeout_ms_or_default(timeout_ms))


def _normalize_name(name: str) -> str:
    try:
        return str(ip_address(name))
    except ValueError:
        return normalize_dns_name(name)


def _format_repeated_cli_option(option: str, values: Iterable[str]) -> str:
    return " ".join(f"{option} {shlex.quote(value)}" for value in values)


def _read_service_certificate_config(file: Path) -> ServiceCertificateConfig | None:
    """Return a service's configuration, or None if its file is corrupt."""
    try:
        return decode_json(read_regular_file_with_size_limit(file), ServiceCertificateConfig)
    except MalformedMessageError:
        return None


def _read_live_leaf(service_dir: Path) -> LeafSummary | None:
    try:
        return read_leaf_summary(service_dir / "live" / "cert.pem")
    except (MalformedMessageError, FileNotFoundError):
        return None


def _ensure_directory(directory: Path) -> None:
    """Create a private directory, owned like its parent if the caller is root.

    The parent directory's owner is the user that runs renewals.
    """
    if directory.is_dir():
        return
    ensure_private_directory(directory)
    if os.geteuid() == 0:
        parent_stat = directory.parent.stat()
        os.chown(directory, parent_stat.st_uid, parent_stat.st_gid, follow_symlinks=False)


def _build_cert_add_incomplete_error(
    ctx: CLIContext, summary: str, reason: str | None
) -> ConflictError:
    """Build the error for a `cert add` that failed or timed out.

    If `reason` ends with text in parentheses, that text becomes the hint.
    """
    detail, advice = reason or "no response from the node yet", ""
    if detail.endswith(")") and " (" in detail:
        detail, _, advice = detail[:-1].partition(" (")
    retry_hint = f"this node keeps retrying; check progress with: {ctx.format_command('cert list')}"
    return ConflictError(
        f"{summary}: {detail}", hint=f"{advice}; {retry_hint}" if advice else retry_hint
    )


def _try_grant_names_to_service(
    api: APIClient, label: str, body: AuthorizeServiceCertificateBody
) -> bool:
    """Grant names to a service of this host. Return False if this node is not the primary."""
    try:
        api.post(f"/v1/guests/{quote_path_segment(label)}/grant", GuestView, body)
    except NotPrimaryError:
        return False
    return True


def _add_polkit_rule(ctx: CLIContext, params: ServiceCertificateConfig) -> None:
    """Add a polkit rule if the service's command needs one, as `hook add` does."""
    if not params.command:
        return
    try:
        if grant := find_polkit_grant_for_command(ctx.settings, params.command):
            ctx.screen.print_note(
                install_polkit_rule_for_hook(ctx.home, params.label, grant).description
            )
    except MeshError as error:  # the service is already saved, so only warn
        ctx.screen.warn(f"{error.detail}: {error.hint}")


def _get_service_certificates_dir(ctx: CLIContext, api: APIClient) -> Path:
    host = api.get("/v1/certificate", CertificateView).host
    return find_service_certificates_directory(ctx.paths, host)


def print_service_certificates(ctx: CLIContext) -> int:
    """List the service certificates on this host, and return 3 if any of them has an error."""
    directory = _get_service_certificates_dir(ctx, ctx.create_api_client())
    rows: list[dict[str, Any]] = []
    now = wall_clock_s()
    for file in sorted(directory.glob("*.json")):
        config, service_dir = _read_service_certificate_config(file), directory / file.stem
        leaf, error_file = _read_live_leaf(service_dir), service_dir / SERVICE_ERROR_FILE
        error_text = error_file.read_text(encoding="utf-8") if error_file.exists() else ""
        if config is None:
            error_text = f"{file} is corrupt; repeat certmesh cert add {file.stem} with its options"
        rows.append(
            {
                "service": file.stem,
                "names": list(leaf.names) if leaf else [],
                "not_after": format_rfc3339(leaf.not_after) if leaf else None,
                "ends_in": format_due_in(leaf.not_after, now) if leaf else "-",
                "files": (config and config.place) or str(service_dir / "live"),
                "trouble": error_text,
                "served": read_last_deployment_result(service_dir).state,
            }
        )
    if ctx.json:
        ctx.screen.print_json("cert-list", {"services": rows})
    elif not rows:
        ctx.screen.print_note("no service certificates; to add one: certmesh cert add SERVICE")
    else:
        table_rows = [
            (
                row["service"],
                row["ends_in"],
                row["served"],
                ", ".join(row["names"]) or "-",
                row["files"],
            )
            for row in rows
        ]
        ctx.screen.print_table(("SERVICE", "EXPIRES IN", "STATE", "NAMES", "FILES"), table_rows)
        for row in rows:
            if row["trouble"]:
                ctx.screen.warn(f"{row['service']}: {row['trouble']}")
    return Exit.ATTENTION if any(row["trouble"] for row in rows) else Exit.OK


@click.command("remove", cls=CommandWithGlobalOptions)
@click.argument("label", metavar="SERVICE")
@pass_session
def remove(ctx: CLIContext, *, label: str) -> int:
    """Stop renewing a service certificate and delete its key."""
    directory = _get_service_certificates_dir(ctx, ctx.create_api_client())
    file = directory / f"{label}.json"
    if not is_dns_name(label):
        raise NotFoundError(
            f"{label!r} is not a valid service name", hint=ctx.format_command("cert list")
        )
    if not file.exists():
        ctx.screen.print_note(f"this host has no certificate for {label}; nothing was changed")
        return _report_service_cert_removed(ctx, label)
    if not ask_yes_no(ctx, f"Delete the key of {label} on this host?"):
        ctx.screen.print_note("nothing was changed")
        return Exit.FAILED
    remove_polkit_rule_for_hook(ctx.home, label)
    config = _read_service_certificate_config(file)
    file.unlink()
    shutil.rmtree(directory / label, ignore_errors=True)
    if not ctx.json:
        ctx.screen.line(f"deleted the key of {label}; its certificate will no longer be renewed")
        if config is not None and config.place:
            ctx.screen.print_note(f"the copies in {config.place}, including the key, were kept")
        ctx.screen.print_note(f"to revoke it, run on the primary:  certmesh guest revoke {label}")
    return _report_service_cert_removed(ctx, label)


def _report_service_cert_removed(ctx: CLIContext, label: str) -> int:
    if ctx.json:
        ctx.screen.print_json("cert-remove", {"service": label, "state": "removed"})
    return Exit.OK
