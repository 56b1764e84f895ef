"""`certmesh hook`: manage the commands that run when this host's certificate changes."""

import os
from collections.abc import Mapping
from typing import Any, get_args

import click
import msgspec

from broker.cli.api.client import quote_path_segment
from broker.cli.context import CLIContext
from broker.cli.node import settings_file
from broker.cli.node.privileges import run_as_root_if_started_as_root
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.node.settings_change import edit_settings, print_settings_change_notes
from broker.cli.node.subprocesses import build_helper_crash_error, run_python_module_in_subprocess
from broker.cli.node.system_tools import TOOL_PATH
from broker.cli.options import DURATION, CommandGroup, pass_session
from broker.cli.probe_option import probe_option
from broker.cli.service import hook_problems, polkit, sandbox
from broker.cli.service.control import find_installed_systemd_unit
from broker.cli.service.unit import SystemdUnit
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.usage_error import UsageError
from broker.cli.user_files import expand_user_path
from broker.common import path_checks
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_rfc3339
from broker.common.duration import Duration, format_age, format_duration_exact
from broker.common.errors import ConflictError, MeshError, NotFoundError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Sentence, Wording
from broker.common.settings.hooks import RELOAD_EVENTS, HookEvent
from broker.common.settings.hooks import get_default_hook_events as usual_events
from broker.common.settings.sections import HookSettings, Settings
from broker.wire.console_api import HookRun, HookRunsView, HooksView, HookTestResult
from broker.wire.monitoring.problems import ProblemCode

RENEWAL_MODULE = "workers.renewal"
EXIT_UNKNOWN_HOOK = 2


@click.group(cls=CommandGroup)
def hook() -> None:
    """Manage deploy hooks, which run after a renewal."""


@hook.command("list")
@pass_session
def list_(ctx: CLIContext) -> None:
    """List the hooks in certmesh.toml and hooks.d/."""
    view = ctx.create_api_client().get("/v1/hooks", HooksView)
    if ctx.json:
        ctx.screen.print_json_at_end("hook-list", to_json_value(view))
    else:
        ctx.screen.print_table(
            ("NAME", "EVENTS", "TIMEOUT", "USER", "SOURCE", "COMMAND"),
            [
                (
                    entry.name,
                    ", ".join(entry.event),
                    format_duration_exact(entry.timeout_ms) if entry.timeout_ms else "-",
                    entry.user or "-",
                    entry.source,
                    " ".join(entry.command),
                )
                for entry in view.hooks
            ],
        )
    for idle_hook in view.idle:
        ctx.screen.report(
            ProblemCode.HOOK_IDLE, f"{idle_hook.name} never runs: {idle_hook.why}", idle_hook.name
        )


@hook.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--event",
    multiple=True,
    type=click.Choice(get_args(HookEvent)),
    help="Event that runs the hook (default: issued and renewed; for a reload command, "
    "also ca_changed and crl_changed). Repeatable.",
)
@click.option("--timeout", type=DURATION, help="Kill the hook after this time (default: 30s).")
@click.option(
    "--user",
    "--run-as",
    "user",
    default="",
    help="Run as this user (default: the node's user; if that is root, [node] "
    "hook_user, which defaults to nobody). A systemctl COMMAND does not need this.",
)
@click.option(
    "--retries", type=click.IntRange(0, 10), default=0, help="Number of retries on failure."
)
@probe_option(
    "After each renewal, check that this port serves the new certificate, and roll back if it "
    "does not. Adds to renewal.probe. Repeatable."
)
@click.option("--replace", is_flag=True, help="Replace the hook of this name if there is one.")
@click.option("--dry-run", is_flag=True, help="Validate the hook without adding it.")
@pass_session
def add(
    ctx: CLIContext, /, name: str, command: tuple[str, ...], *, dry_run: bool, **options: Any
) -> None:
    """Run a command, such as a service reload, after each renewal.

    COMMAND is an argument list and is not run through a shell. The hook takes effect at the next
    renewal, without a restart. A reload command also runs after each revocation, because services
    read the CRL only on reload.

    With sudo, a COMMAND such as `systemctl reload nginx` works on every kind of node. A node that
    runs as root runs it as root, and any other gets a polkit rule for that action and unit.
    """
    command = (_make_program_path_absolute(command[0]), *command[1:])
    if is_systemctl := polkit.is_grantable(command):
        options["user"] = hook_problems.choose_user_for_systemctl(ctx.settings, options["user"])
    polkit.check_hook_can_run_as_user(ctx.settings, options["user"])
    entry = _build_entry(name, command, options)
    previous = next((hook for hook in ctx.settings.hook if hook.name == name), None)
    probes = options["probes"]
    replace = options["replace"] or (is_systemctl and _differs_only_in_root_user(ctx, entry))
    change = edit_settings(
        ctx,
        lambda text: _add_probes(_save_in_settings(text, entry, replace=replace), probes),
        dry_run=dry_run,
        reload=bool(probes),
    )
    if probes and not dry_run:
        print_settings_change_notes(ctx, change)
    _warn_about_closed_probe_ports(ctx, probes)
    if previous is not None and previous.command != command and not dry_run:
        _remove_polkit_rule(ctx, previous)
    _note_default_user(ctx, options["user"])
    _install_polkit_rule(ctx, name, command, dry_run=dry_run)
    if not dry_run:
        _warn_if_hook_cannot_run(ctx, _get_hook(ctx, name))
    outcome = "added" if previous is None else "updated"
    outcome = outcome if change.changed else "already exists with the same settings"
    message: Wording = Sentence(
        t"hook {name} {outcome}; to test it: {ctx.format_command(f'hook test {name}')}"
    )
    message = f"would add hook {name}" if dry_run else message
    _print_hook_change_result(
        ctx, "hook-add", name, message, changed=change.changed, dry_run=dry_run
    )


def _build_entry(
    name: str, command: tuple[str, ...], options: Mapping[str, Any]
) -> dict[str, object]:
    """Return the `[[hook]]` table, without the options that were not given."""
    entry: dict[str, object] = {"name": name, "command": list(command)}
    timeout: Duration | None = options["timeout"]
    default_events = usual_events(command)
    optional = {
        # List a reload's default events, so the file shows that it also runs on revocation.
        "event": list(
            options["event"] or (default_events if default_events == RELOAD_EVENTS else ())
        ),
        "timeout": format_duration_exact(timeout.ms) if timeout else "",
        "user": options["user"],
        "retries": options["retries"],
    }
    return entry | {key: value for key, value in optional.items() if value}


def _note_default_user(ctx: CLIContext, user: str) -> None:
    if os.geteuid() == 0 and not user and ctx.settings.node.hook_user != "root":
        hook_user = ctx.settings.node.hook_user
        ctx.screen.print_note(
            f"the hook runs as {hook_user}; use --user root if it needs root privileges"
        )


def _install_polkit_rule(
    ctx: CLIContext, name: str, command: tuple[str, ...], *, dry_run: bool
) -> None:
    try:
        if (grant := polkit.find_polkit_grant_for_command(ctx.settings, command)) and not dry_run:
            ctx.screen.print_note(
                polkit.install_polkit_rule_for_hook(ctx.home, name, grant).description
            )
    except MeshError as error:  # the hook is already saved, so only warn
        ctx.screen.warn(
            ProblemCode.POLKIT_RULE_FAILED, t"{error.detail}: {error.marked_hint}", name
        )


def _differs_only_in_root_user(ctx: CLIContext, entry: Mapping[str, object]) -> bool:
    """Return whether the same line added this hook on another kind of node or an older version."""
    tables = settings_file.parse_toml(
        settings_file.read_settings_text(ctx.settings_file), "settings"
    ).get("hook", [])
    return any({"user": "root", **table} == {"user": "root", **entry} for table in tables)


def _warn_if_hook_cannot_run(ctx: CLIContext, hook: HookSettings) -> None:
    unit = find_installed_systemd_unit(ctx.home)
    is_timer = path_checks.exists(ctx.paths.timer)
    if problem := hook_problems.find_problem(ctx, ctx.settings, hook, unit, is_timer=is_timer):
        ctx.screen.warn(
            ProblemCode.HOOK_CANNOT_RUN,
            t"the hook cannot run: {problem.reason}: {problem.hint}",
            hook.name,
        )


def _save_in_settings(text: str, entry: Mapping[str, object], *, replace: bool) -> str:
    """Return the TOML settings `text` with the `[[hook]]` table `entry` added or replaced.

    Raises:
        ConflictError: A different hook has this name, and `replace` is not set.
    """
    name = entry["name"]
    hooks = settings_file.parse_toml(text, "settings").get("hook", [])
    existing = next((table for table in hooks if table.get("name") == name), None)
    if existing is None:
        return settings_file.add_hook_table_to_toml(text, entry)
    if existing == entry:
        return text
    if not replace:
        raise ConflictError(
            f"a different hook named {name} already exists",
            hint=t"add --replace before the --, or first run: "
            t"{Command(f'certmesh hook remove {name}')}",
        )
    return settings_file.replace_hook_table_in_toml(text, entry)


def _add_probes(text: str, probes: tuple[str, ...]) -> str:
    existing = settings_file.parse_toml(text, "settings").get("renewal", {}).get("probe", [])
    merged = list(dict.fromkeys((*existing, *probes)))
    return settings_file.set_toml_key(text, "renewal", "probe", merged) if probes else text


def _warn_about_closed_probe_ports(ctx: CLIContext, probes: tuple[str, ...]) -> None:
    for probe in probes:
        if not accepts_tcp_connections(endpoint := probe.partition("://")[2]):
            ctx.screen.warn(
                ProblemCode.HOOK_PROBE_CLOSED,
                f"nothing is listening on {endpoint} yet; renewals cannot be verified until the "
                "service runs",
            )


def _remove_polkit_rule(ctx: CLIContext, hook: HookSettings) -> None:
    is_removed = polkit.remove_polkit_rule_for_hook(ctx.home, hook.name)
    if not is_removed and _needs_polkit_rule(ctx.settings, hook):
        rule = polkit.get_rule_file_path(ctx.home, hook.name)
        ctx.screen.warn(
            ProblemCode.POLKIT_RULE_REMAINS,
            f"the hook may still have a polkit rule; to remove it: sudo rm -f {rule}",
            hook.name,
        )


@hook.command()
@click.argument("name")
@click.option("--dry-run", is_flag=True, help="Show what would be removed.")
@pass_session
def remove(ctx: CLIContext, *, name: str, dry_run: bool) -> int:
    """Remove a hook from certmesh.toml. Files in hooks.d/ must be deleted manually."""
    existing = next((entry for entry in ctx.settings.hook if entry.name == name), None)
    if existing is None:
        message = f"certmesh.toml has no hook {name}; nothing was changed"
        _print_hook_change_result(ctx, "hook-remove", name, message, changed=False, dry_run=dry_run)
        return Exit.OK
    if not dry_run and ctx.is_interactive:
        ctx.confirm(f"Remove hook {name}?")
    # Remove the polkit rule first: a hook without its rule fails visibly, but a leftover rule would
    # go unnoticed.
    if not dry_run:
        _remove_polkit_rule(ctx, existing)
    edit_settings(
        ctx,
        lambda text: settings_file.remove_hook_table_from_toml(text, name),
        dry_run=dry_run,
        reload=False,
    )
    if probes := ctx.settings.renewal.probe:
        ctx.screen.print_note(
            t"renewals still probe {', '.join(probes)}; to stop that: "
            t"{ctx.format_command('config unset renewal.probe')}"
        )
    message = f"would remove hook {name}" if dry_run else f"hook {name} removed"
    _print_hook_change_result(ctx, "hook-remove", name, message, changed=True, dry_run=dry_run)
    return Exit.OK


@hook.command("allow")
@click.argument("name")
@pass_session
def allow_(ctx: CLIContext, *, name: str) -> int:
    """Permit a hook's systemctl command.

    Requires root. Adds a polkit rule that allows this action on this unit. If the node runs as
    root, sets the hook's user to root instead. `hook add` does this automatically when run as root.
    """
    entry = _get_hook(ctx, name)
    is_root_node = hook_problems.is_root_node(ctx.settings)
    if is_root_node:
        grant = (
            polkit.parse_grant("root", entry.command)
            if polkit.is_grantable(entry.command)
            else None
        )
    else:
        grant = polkit.find_polkit_grant_for_command(ctx.settings, entry.command)
    if grant is None:
        raise ConflictError(f"hook {name} runs no systemctl command that needs a permission")
    # Confirm first: the node's user can write the settings, so an attacker may have changed them.
    ctx.confirm(f"{grant.description}. Allow it?")
    applied = grant if is_root_node else polkit.install_polkit_rule_for_hook(ctx.home, name, grant)
    if entry.user != (user := "root" if is_root_node else ""):
        values = {"user": user or None}
        edit_settings(
            ctx,
            lambda text: settings_file.update_hook_table_in_toml(text, name, values),
            reload=False,
        )
    if ctx.json:
        payload = {"name": name, "verb": applied.verb, "units": list(applied.units)}
        ctx.screen.print_json("hook-allow", payload)
    else:
        ctx.screen.line(applied.description)
    return Exit.OK


def _make_program_path_absolute(program: str) -> str:
    """Make a program path absolute, because hooks run in a different working directory."""
    path = expand_user_path(program)
    return str(path.absolute()) if "/" in program else program


def _get_hook(ctx: CLIContext, name: str) -> HookSettings:
    for hook in ctx.settings.hook:
        if hook.name == name:
            return hook
    raise NotFoundError(f"certmesh.toml has no hook {name}", hint=ctx.format_command("hook list"))


def _needs_polkit_rule(settings: Settings, hook: HookSettings) -> bool:
    """Return whether the hook runs a systemctl command that a polkit rule must permit."""
    try:
        return polkit.find_polkit_grant_for_command(settings, hook.command) is not None
    except MeshError:
        return False


def _print_hook_change_result(
    ctx: CLIContext, schema: str, name: str, line: Wording, *, changed: bool, dry_run: bool
) -> None:
    if ctx.json:
        ctx.screen.print_json(schema, {"name": name, "changed": changed, "dry_run": dry_run})
    else:
        ctx.screen.line(line)


@hook.command()
@click.argument("name")
@pass_session
def test(ctx: CLIContext, *, name: str) -> int:
    """Run a hook now with CERTMESH_DRY_RUN=1.

    With sudo, it runs in the sandbox of the node's systemd unit, as it does after a renewal. Use -v
    to show its user and environment. Exits with status 1 if the hook fails.
    """
    paths = ctx.paths
    unit = find_installed_systemd_unit(ctx.home)
    has_shell_path = unit is None and not path_checks.exists(paths.timer)
    process = run_python_module_in_subprocess(
        RENEWAL_MODULE,
        paths,
        str(paths.settings),
        "--test-hook",
        name,
        environ=None if has_shell_path else {"PATH": TOOL_PATH},
        root_prefix=_build_sandbox_prefix(ctx, unit),
        progress_text=f"running hook {name}",
    )
    if process.status == EXIT_UNKNOWN_HOOK:
        raise UsageError(t'no hook named "{name}"; see: {ctx.format_command("hook list")}')
    try:
        outcome = msgspec.json.decode(process.output, type=HookTestResult)
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise build_helper_crash_error(RENEWAL_MODULE, process.status, paths) from None
    if ctx.json:
        ctx.screen.print_json("hook-test", to_json_value(outcome))
    else:
        ctx.screen.line(f"{_format_run_result(outcome)}  {outcome.hook}  {outcome.took_s:.2f} s")
        if ctx.verbose:
            ctx.screen.print_label_value_pairs([("user", outcome.user or "the node's user")])
            ctx.screen.print_label_value_pairs(sorted(outcome.environment.items()))
        ctx.screen.print_multiline(outcome.output)
    return Exit.OK if outcome.exit == 0 else Exit.FAILED


def _build_sandbox_prefix(ctx: CLIContext, unit: SystemdUnit | None) -> list[str]:
    if unit is None or not unit.system:
        return []
    with run_as_root_if_started_as_root() as is_root:
        if is_root:
            return sandbox.build_command_prefix(unit)
    ctx.screen.warn(
        ProblemCode.HOOK_NOT_SANDBOXED,
        f"without sudo, this test does not run in the sandbox of {unit.name}",
    )
    return []


@hook.command()
@click.argument("name", required=False)
@click.option("--limit", default=20, show_default=True, help="Maximum number of runs to show.")
@click.option("--full", is_flag=True, help="Show the full stored output of the last failed run.")
@pass_session
def log(ctx: CLIContext, *, name: str | None, limit: int, full: bool) -> None:
    """Show recent hook runs, newest first."""
    path = f"/v1/hooks/runs?limit={limit}" + (f"&name={quote_path_segment(name)}" if name else "")
    view = ctx.create_api_client().get(path, HookRunsView)
    if full:
        _print_last_failed_hook_run(ctx, view)
        return
    if ctx.json:
        ctx.screen.print_json("hook-log", to_json_value(view))
        return
    now = wall_clock_s()
    ctx.screen.print_table(
        ("WHEN", "HOOK", "EVENT", "RESULT", "TOOK", "LAST LINE"),
        [
            (
                format_age(hook_run.at, now),
                hook_run.hook,
                "test" if hook_run.dry_run else hook_run.event,
                _format_run_result(hook_run),
                f"{hook_run.took_s:.2f} s",
                (hook_run.output.strip().splitlines() or ["-"])[-1],
            )
            for hook_run in view.runs
        ],
    )


def _print_last_failed_hook_run(ctx: CLIContext, view: HookRunsView) -> None:
    """Print the most recent failed run with all of its stored output."""
    failed = next((run for run in view.runs if run.failed), None)
    if ctx.json:
        ctx.screen.print_json("hook-log-full", {"run": to_json_value(failed) if failed else None})
    elif failed is None:
        ctx.screen.line("no failed runs found")
    else:
        ctx.screen.line(
            f"{_format_run_result(failed)}  {failed.hook}  {failed.event}  "
            f"{format_rfc3339(failed.at)}  "
            f"{failed.took_s:.2f} s"
        )
        ctx.screen.print_multiline(failed.output)


def _format_run_result(hook_run: HookRun) -> str:
    if hook_run.cut_short:
        return "interrupted by shutdown"
    if hook_run.timed_out:
        return "fail (timed out)"
    return "ok" if hook_run.exit == 0 else f"fail (exit {hook_run.exit})"
