"""Cached access to the node that `certmesh doctor` inspects.

The node may be broken, so the properties here do not raise. Invalid settings are skipped, and
once the broker fails to respond, later checks do not wait for it again.
"""

import contextlib
from collections.abc import Callable
from functools import cached_property
from pathlib import Path

import msgspec

from broker.cli.api.client import APIClient
from broker.cli.context import CLIContext
from broker.cli.node.supervisor import SupervisedProgram, Supervisor
from broker.cli.settings_backup import load_valid_part_of_settings
from broker.common.clock import wall_clock_s
from broker.common.deploy.service import ServiceDescription
from broker.common.errors import MeshError, SettingsError, UnavailableError
from broker.common.runtime.paths import Paths, resolve_node_paths
from broker.common.sentences import Sentence
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings
from broker.wire import api
from broker.wire.base import Reply
from broker.wire.json_files import decode_json
from broker.wire.node import Membership, StatusView

REQUEST_TIMEOUT_MS = 4000
STATUS_PATH = "/v1/status?limit=1"


class DoctorContext:
    """The settings, files and live state of the node under inspection, each read once.

    Args:
        find_source_use: Describes where a service's server reads its source, or returns "". The
            commands supply it, because they have the presets that know each server's configuration.
    """

    def __init__(
        self,
        ctx: CLIContext,
        find_source_use: Callable[[ServiceDescription], str] = lambda _: "",
    ) -> None:
        self.cli = ctx
        self.find_source_use = find_source_use
        self.now = wall_clock_s()
        self.settled_checks: set[str] = set()
        """The checks that were skipped or have reported a problem."""
        self.disputed_sites: set[str] = set()
        """The sites that pass now, although the broker still has a problem for them."""
        self._unreachable_error: MeshError | None = None

    def format_command(self, arguments: str) -> Sentence:
        """Format a `certmesh` command for this node for the user to copy."""
        return self.cli.format_command(arguments)

    @cached_property
    def _settings_and_load_error(self) -> tuple[Settings, MeshError | None]:
        file = self.cli.settings_file
        try:
            settings = load_settings(file)
            resolve_node_paths(file, settings)
        except SettingsError as error:
            return load_valid_part_of_settings(file), error
        return settings, None

    @property
    def settings(self) -> Settings:
        """The node's settings, with defaults in place of any invalid ones."""
        return self._settings_and_load_error[0]

    @property
    def settings_error(self) -> MeshError | None:
        """The error that makes the settings file invalid, or None if it is valid."""
        return self._settings_and_load_error[1]

    @cached_property
    def paths(self) -> Paths:
        """The node's file paths, or the defaults if the configured paths are invalid."""
        try:
            return resolve_node_paths(self.cli.settings_file, self.settings)
        except SettingsError:
            home = self.cli.home
            return Paths(home=home, data=home, run=home / "run")

    @cached_property
    def membership(self) -> Membership | None:
        """The node's membership, or None if it is not enrolled or the file is corrupt."""
        try:
            return decode_json(self.paths.membership.read_bytes(), Membership)
        except OSError, MeshError:
            return None

    @property
    def live_certificate_dir(self) -> Path | None:
        """The directory of this node's live certificate, which may not exist yet."""
        if self.membership is None:
            return None
        return self.paths.certificates / self.membership.host / "live"

    @cached_property
    def supervised_programs(self) -> tuple[SupervisedProgram, ...] | None:
        """The programs that supervisord manages, or None if it does not respond."""
        return Supervisor(self.paths).list_programs()

    def call[R: Reply](self, request: api.APIRequest[R]) -> R:
        """Send a request to the node's admin API. Raises the same errors as `get`."""
        return self._send(lambda client: client.call(request))

    def get[R: msgspec.Struct](self, path: str, response_type: type[R]) -> R:
        """Send a GET request with a query string to the node's admin API.

        Raises:
            MeshError: The request failed. After a retryable error, later calls fail immediately.
        """
        return self._send(lambda client: client.get(path, response_type))

    def _send[R: msgspec.Struct](self, send: Callable[[APIClient], R]) -> R:
        if self._unreachable_error is not None:
            raise self._unreachable_error
        try:
            return send(self._api_client)
        except MeshError as error:
            if error.retryable:
                self._unreachable_error = error
            raise

    @cached_property
    def _api_client(self) -> APIClient:
        if self.settings_error is None:
            self.cli.start_node_if_in_timer_mode()
        unreachable = UnavailableError("the node is not responding", hint=self.format_command("up"))
        return APIClient(
            self.paths.api_socket,
            self.cli.get_timeout_ms_or_default(REQUEST_TIMEOUT_MS),
            unreachable,
        )

    @cached_property
    def status(self) -> StatusView | None:
        """The broker's status report, or None if it does not respond."""
        with contextlib.suppress(MeshError):
            return self.get(STATUS_PATH, StatusView)
        return None

    def refresh_status(self) -> None:
        """Read `status` again, unless the broker has stopped responding."""
        with contextlib.suppress(MeshError):
            self.status = self.get(STATUS_PATH, StatusView)
