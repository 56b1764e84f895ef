"""Global CLI options and what commands derive from them: home directory, settings, API client."""

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

import click

from broker.cli.terminal import shell
from broker.cli.terminal.output import ColorMode, Screen
from broker.common import path_checks
from broker.common.display import hints
from broker.common.errors import MeshError, NoMeshError, SettingsError, UnavailableError
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command, Draft, Sentence, Wording

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker.cli.api.client import APIClient
    from broker.common.runtime.paths import Paths
    from broker.common.settings.sections import Settings

HOME_VARIABLE = "CERTMESH_HOME"
SYSTEM_HOME = Path(hints.SYSTEM_HOME)
SETTINGS_FILE = "certmesh.toml"
OPERATOR_VARIABLE = "CERTMESH_OPERATOR"
SUDO_VARIABLE = "SUDO_USER"
TIMEOUT_MS = 10_000
PRIMARY_WAIT_MS = 90_000
"""An election takes the failover grace period plus a short delay for each standby."""


@dataclass
class CLIContext:
    """The global options and cached state of one CLI invocation."""

    home_option: str = ""
    config_option: str = ""
    node_option: str = ""
    print_request: bool = False
    json: bool = False
    quiet: bool = False
    verbose: bool = False
    color: ColorMode = "auto"
    no_input: bool = False
    yes: bool = False
    timeout_ms: int | None = None
    operator_option: str = ""
    run_timer_member: Callable[[Paths], None] | None = None
    tolerates_invalid_settings: bool = False
    settings_error: SettingsError | None = None
    """Set once the command has gone on despite an error in the settings file."""
    _problems: list[dict[str, str]] = field(default_factory=list)
    _held_json: list[tuple[str, Mapping[str, Any]]] = field(default_factory=list)

    @property
    def operator(self) -> str:
        """The operator name: `--operator`, `CERTMESH_OPERATOR`, or the user who ran sudo."""
        name = self.operator_option or os.environ.get(OPERATOR_VARIABLE, "")
        caller = os.environ.get(SUDO_VARIABLE, "") if os.geteuid() == 0 else ""
        return name or ("" if caller == "root" else caller)

    @property
    def screen(self) -> Screen:
        """The output writer, configured by `--json`, `--quiet` and `--color`."""
        return Screen(
            self.json, self.quiet, self.color, self._problems, self._held_json, self.adapt_commands
        )

    @property
    def is_interactive(self) -> bool:
        """Whether the command may prompt the user."""
        return not self.no_input and sys.stdin.isatty() and sys.stderr.isatty()

    @cached_property
    def home(self) -> Path:
        """The node's directory, from `--home`, `--config`, `CERTMESH_HOME` or the default."""
        config_dir = str(Path(self.config_option).parent) if self.config_option else ""
        chosen = self.home_option or config_dir or os.environ.get(HOME_VARIABLE, "")
        path = os.path.expanduser(chosen) if chosen else get_default_node_home(os.geteuid())  # noqa: PTH111 (pathlib raises if there is no home)
        return Path(os.path.abspath(path))  # noqa: PTH100 (do not resolve symlinks)

    def cache_home_dir_and_operator_name(self) -> Path:
        """Cache the operator name and home directory before root switches user; return the home."""
        self.operator_option = self.operator
        return self.home

    @property
    def settings_file(self) -> Path:
        return self.home / SETTINGS_FILE

    @cached_property
    def settings(self) -> Settings:
        """The node's settings.

        Raises:
            NoMeshError: The home directory has no settings file.
            SettingsError: The settings file is invalid.
        """
        from broker.common.settings.loading import load_settings  # noqa: PLC0415 (help needs no msgspec)
        from broker.common.settings.sections import Settings  # noqa: PLC0415 (help needs no msgspec)

        if not path_checks.exists(self.settings_file) and self.node_option:
            return Settings()
        try:
            return load_settings(self.require_settings_file())
        except SettingsError as error:
            if not self.tolerates_invalid_settings:
                raise
            return self._fall_back_to_valid_settings(error)

    def _fall_back_to_valid_settings(self, error: SettingsError) -> Settings:
        """Warn that the settings file is invalid, and return the settings that are still usable.

        Raise `error` if those settings do not point to an enrolled node.
        """
        from broker.cli.settings_backup import load_valid_part_of_settings  # noqa: PLC0415 (help needs no msgspec)
        from broker.common.runtime.paths import resolve_node_paths  # noqa: PLC0415 (help needs no msgspec)
        from broker.wire.monitoring.problems import ProblemCode  # noqa: PLC0415 (help needs no msgspec)

        settings = load_valid_part_of_settings(self.settings_file)
        if not path_checks.exists(resolve_node_paths(self.settings_file, settings).membership):
            raise error
        if self.settings_error is None:
            self.settings_error = error
            self.screen.warn(
                ProblemCode.SETTINGS_INVALID,
                t"{error.detail}; the node cannot start or restart like this: {error.marked_hint}",
            )
        return settings

    def _get_paths_of_running_node(self) -> Paths:
        """Return `paths`, even if the settings file was broken after the node started."""
        from broker.common.runtime.paths import resolve_node_paths  # noqa: PLC0415 (help needs no msgspec)

        try:
            return self.paths
        except SettingsError as error:
            return resolve_node_paths(self.settings_file, self._fall_back_to_valid_settings(error))

    def require_settings_file(self) -> Path:
        """Return the path of the settings file, or raise `NoMeshError` if there is none."""
        if not path_checks.exists(self.settings_file):
            raise NoMeshError(
                f"there is no certmesh node in {self.home} ({SETTINGS_FILE} is missing)",
                hint=self.suggest_node(),
            )
        return self.settings_file

    def invalidate_settings(self) -> None:
        """Discard the cached settings so that the next access rereads the file."""
        vars(self).pop("settings", None)

    @property
    def paths(self) -> Paths:
        """The node's file paths. Raises the same errors as `settings`."""
        from broker.common.runtime.paths import resolve_node_paths  # noqa: PLC0415 (help needs no msgspec)

        return resolve_node_paths(self.settings_file, self.settings)

    def get_timeout_ms_or_default(self, default_ms: int = TIMEOUT_MS) -> int:
        """Return the `--timeout` value, or `default_ms` if the option was not given."""
        return int(self.timeout_ms or default_ms)  # the option is a `Duration`

    def create_api_client(self, default_ms: int = TIMEOUT_MS) -> APIClient:
        """Create an admin API client for the selected node. It does not connect yet."""
        from broker.cli.api.client import APIClient  # noqa: PLC0415 (help needs no HTTP)
        from broker.cli.api.remote import PrintRequestClient, create_client_for_node  # noqa: PLC0415 (help needs no HTTP)

        timeout_ms = self.get_timeout_ms_or_default(default_ms)
        if self.node_option:
            api = create_client_for_node(self.node_option, timeout_ms, self.operator)
        else:
            paths = self._get_paths_of_running_node()
            self.start_node_if_in_timer_mode()
            api = APIClient(
                paths.api_socket, timeout_ms, self.build_api_unreachable_error(), self.operator
            )
            api.supervisor_socket = paths.supervisor_socket
        api.primary_wait_ms = self.get_timeout_ms_or_default(PRIMARY_WAIT_MS)
        api.on_warning = self.screen.report_once
        return PrintRequestClient(api) if self.print_request else api

    def confirm(self, question: str, declined: str = "nothing was changed") -> None:
        """Ask a yes/no question. If the user says no, print `declined` and exit with status 1."""
        from broker.cli.terminal.prompt import ask_yes_no  # noqa: PLC0415 (help needs no prompts)

        if not ask_yes_no(self, question):
            self.screen.print_note(declined)
            raise click.exceptions.Exit(Exit.FAILED)

    def unless_done[R](self, action: Callable[[], R]) -> R | None:
        """Return the result of `action`, or print a note and return None if it was already done.

        This makes a command idempotent. Only an error whose `already` flag is set counts as
        success, so a script never continues after a real failure.
        """
        try:
            return action()
        except MeshError as error:
            if not error.already:
                raise
            self.screen.print_note(f"{error.detail}; nothing was changed")
            return None

    def start_node_if_in_timer_mode(self) -> None:
        """If this node runs only from a systemd timer or cron, start it for the current command."""
        if (
            self.run_timer_member
            and self.settings_error is None
            and path_checks.exists(self.paths.timer)
        ):
            self.run_timer_member(self.paths)

    def format_command(self, arguments: str) -> Sentence:
        """Format a `certmesh` command for the user to copy, with `--home` if one was specified."""
        return Command(f"certmesh {self._format_home_option()}{arguments}")

    def _format_home_option(self) -> str:
        # An image sets the variable for every command. Elsewhere, another shell may lack it.
        from_shell = "container" not in os.environ and os.environ.get(HOME_VARIABLE, "")
        is_explicit = self.home_option or self.config_option or from_shell
        return f"--home {quote(str(self.home))} " if is_explicit else ""

    def adapt_commands(self, draft: Draft) -> Sentence:
        """Format the commands in a message so that this user can paste them."""
        text = Sentence(draft)
        if not text.commands:
            return text
        found = shell.detect()
        if self.node_option:
            home = self._format_home_option()
            options = f"{home}--node {quote(self.node_option)} "
            return hints.adapt(text, found._replace(options=options, replaced_options=home))
        with suppress(MeshError, OSError):  # the message may be about exactly that failure
            found = found._replace(options=self._format_home_option())
            if self.home != SYSTEM_HOME and path_checks.exists(self.settings_file):
                found = found._replace(root_options=f"--home {quote(str(self.home))} ")
            found = found._replace(host=self._read_host_name())
        return hints.adapt(text, found)

    def _read_host_name(self) -> str:
        if "settings" not in vars(self):
            return ""  # loading them could print a warning
        try:
            return str(json.loads(self.paths.membership.read_bytes())["host"])
        except ValueError, KeyError, TypeError:
            return ""

    def suggest_node(self, otherwise: Wording = "") -> Wording:
        """Advise a user who has no node. Only root sees the system-wide one by default.

        `otherwise` replaces the advice to create a node, for a command that can do without one.
        """
        is_chosen = self._format_home_option() or self.home == SYSTEM_HOME
        if not is_chosen and path_checks.exists(SYSTEM_HOME):
            advice = "repeat the command with sudo, or pass the correct --home"
            return Sentence(t"{advice}, or {otherwise}") if otherwise else advice
        if otherwise:
            return Sentence(t"pass the correct --home, or {otherwise}")
        create = Sentence(
            t"{self.format_command('init NAME')} or {self.format_command('join INVITE')}"
        )
        return Sentence(t"run {create}, or pass the correct --home")

    def build_api_unreachable_error(self) -> MeshError:
        """Build the error to raise when the local admin API is unreachable."""
        if self.settings_error is not None:
            return self.settings_error  # `up` would fail, so report the cause
        if not path_checks.exists(self.paths.membership):
            return NoMeshError(
                f"the node in {self.home} is not a member of any mesh",
                hint=t"{self.format_command('init NAME')} or {self.format_command('join INVITE')}",
            )
        if path_checks.exists(self.paths.timer):
            return UnavailableError(
                f"the node in {self.home} runs from a timer, but this command needs a full node",
                hint=t"to leave timer mode, run: {self.format_command('up')}",
            )
        return UnavailableError(
            f"the node in {self.home} is not running (cannot connect to {self.paths.api_socket})",
            hint=self.format_command("up"),
        )


def get_default_node_home(uid: int) -> Path:
    """Return the default node directory for a user.

    This is `SYSTEM_HOME` for root and for that directory's owner, and the XDG state directory for
    everyone else.

    Raises:
        SettingsError: The user has no home directory.
    """
    if uid == 0 or _is_owned_by(uid, SYSTEM_HOME):
        return SYSTEM_HOME
    if state := os.environ.get("XDG_STATE_HOME", ""):
        return Path(state) / "certmesh"
    return get_user_home_directory() / ".local" / "state" / "certmesh"


def get_user_home_directory() -> Path:
    """Return the current user's home directory.

    Raises:
        SettingsError: The user has none, as with an arbitrary UID in a container.
    """
    home = os.path.expanduser("~")  # noqa: PTH111 (as above)
    if home == "~":
        raise SettingsError(
            f"uid {os.geteuid()} has no home directory and HOME is not set",
            hint=f"specify the node's directory with --home DIR or {HOME_VARIABLE}=DIR",
        )
    return Path(home)


def _is_owned_by(uid: int, directory: Path) -> bool:
    try:
        return directory.stat().st_uid == uid
    except OSError:
        return False
