"""API handlers that need more than a single broker request, such as local files or secrets."""

import base64
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

from broker.common import path_checks
from broker.common.errors import ForbiddenError, NotFoundError
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.hooks import (
    HOOK_FILE_TIMEOUT_MS,
    STAGES,
    list_hook_executables,
    list_non_executable_hooks,
)
from broker.common.settings.loading import load_settings
from broker.common.settings.sections import Settings
from broker.wire import console_api as wire
from broker.wire.hosts.enrollment import InviteView
from broker.wire.hosts.renewal import StartHookTest
from broker.wire.node import GetStatus, StatusView
from workers.console import api_rules
from workers.shared.httpserver import idempotency
from workers.shared.httpserver.routes import (
    BrokerRequester,
    Caller,
    HTTPRequest,
    HTTPResponse,
    make_json_response,
    validate_request,
)

CREATED = 201
SECRET_BYTES = 32
RUNS_SHOWN = 50
RUNS_SHOWN_MAX = 500
RUNS_BYTES_MAX = 4 * 1024 * 1024
HOOK_QUEUE_MS = 30_000
"""How long a hook dry run may wait for a free renewal worker."""
CERTIFICATE_FILES = ("cert", "key", "chain", "fullchain", "combined")


class LocalNodeAPIHandler:
    """Handlers that use this machine's settings and files, and that create invites."""

    def __init__(
        self, settings: Settings, paths: Paths, secret_source: idempotency.IdempotentSecretGenerator
    ) -> None:
        self._settings = settings
        self._paths = paths
        self._secrets = secret_source

    async def create_invite(self, request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        """Generate a secret, register its hash with the broker and return the invite."""
        secret_bytes = self._secrets.generate(request.request_id, secrets.token_bytes(SECRET_BYTES))
        secret = base64.urlsafe_b64encode(secret_bytes).decode().rstrip("=")
        body = request.get_typed_body(wire.CreateInviteBody)
        if body.uses and request.caller.lacks_admin_scope:
            raise ForbiddenError(
                "creating a reusable invite requires the admin scope",
                hint="create a single-use invite for each host instead",
            )
        if body.below and request.caller.lacks_admin_scope:
            raise ForbiddenError(
                "granting a host a domain requires the admin scope",
                hint="omit the domain, or use a token with the scope admin",
            )
        if body.person:
            _require_right_to_set_host_owner(request.caller)
        ttl_s = self._settings.enrollment.invite_ttl.s
        broker_request = api_rules.build_invite_request(
            body, secret, request.caller.operator, ttl_s
        )
        view = await broker.ask(
            validate_request(broker_request), InviteView, request_id=request.request_id
        )
        idempotency.check_secret_matches_stored_hash(view.invite_id, broker_request.secret_hash)
        response = make_json_response(api_rules.build_invite_with_secret(view, secret))
        return HTTPResponse(response.body, CREATED)

    async def certificate(self, _request: HTTPRequest, broker: BrokerRequester) -> HTTPResponse:
        """Return this node's certificate details and file paths."""
        status = await broker.ask(GetStatus(limit=1), StatusView)
        live = self._paths.certificates / status.node.host / "live"
        files = {name: str(live / f"{name}.pem") for name in CERTIFICATE_FILES}
        return make_json_response(
            api_rules.build_certificate_view(status, files if path_checks.exists(live) else {})
        )

    async def hooks(self, _request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        """Return the currently configured hooks."""
        return make_json_response(load_hooks(self._paths))

    def build_hook_test_request(self, request: HTTPRequest) -> StartHookTest:
        """Build the broker request for a hook dry run.

        Raises:
            NotFoundError: The hook does not exist.
        """
        return StartHookTest(self._find_hook(request).name, request.caller.operator)

    def get_hook_test_timeout_ms(self, request: HTTPRequest) -> int:
        """Return the time limit for a hook dry run, or raise NotFoundError."""
        return HOOK_QUEUE_MS + (self._find_hook(request).timeout_ms or HOOK_FILE_TIMEOUT_MS)

    def _find_hook(self, request: HTTPRequest) -> wire.HookListEntry:
        name = request.get_typed_body(wire.RunHookTestBody).hook
        match = next((hook for hook in load_hooks(self._paths).hooks if hook.name == name), None)
        if match is None:
            raise NotFoundError(
                f"this host has no hook named {name}", hint=Command("certmesh hook list")
            )
        return match

    async def list_hook_runs(self, request: HTTPRequest, _broker: BrokerRequester) -> HTTPResponse:
        """Return the most recent hook runs, optionally filtered by `?name=`."""
        limit = min(request.get_int_query_parameter("limit"), RUNS_SHOWN_MAX)
        return make_json_response(
            read_recent_hook_runs(self._paths, request.query.get("name", ""), limit)
        )


def _require_right_to_set_host_owner(caller: Caller) -> None:
    """Allow the callers that can set a host's owner directly: a local user, and an admin's page."""
    if caller.lacks_admin_scope or (caller.is_token_or_session and not caller.by_page):
        raise ForbiddenError(
            "this caller cannot give a host an owner",
            hint=t"omit the owner, or run "
            t"{Command('certmesh invite create HOST --owner PERSON', on='a CA host')}",
        )


def load_hooks(paths: Paths) -> wire.HooksView:
    """Reread the settings and `hooks.d` and return this node's hooks."""
    lines = tuple(
        api_rules.build_hook_list_entry(hook) for hook in load_settings(paths.settings).hook
    )
    idle = tuple(
        wire.IgnoredHookFile(name, reason) for name, reason in list_non_executable_hooks(paths.home)
    )
    return wire.HooksView(lines + tuple(_iter_hook_directory_entries(paths.home)), idle)


def read_recent_hook_runs(paths: Paths, name: str, limit: int) -> wire.HookRunsView:
    """Return the most recent hook runs, filtered by `name` unless it is empty."""
    return wire.HookRunsView(
        api_rules.parse_hook_runs(_read_last_lines(paths.hook_log_file), name, limit)
    )


def _iter_hook_directory_entries(home: Path) -> Iterator[wire.HookListEntry]:
    for stage in STAGES:
        for name, path in list_hook_executables(home, stage):
            yield wire.HookListEntry(
                name=name,
                command=(str(path),),
                event=("issued", "renewed"),
                timeout_ms=0,
                user="",
                retries=0,
                source=f"hooks.d/{stage}",
            )


def _read_last_lines(path: Path) -> list[bytes]:
    """Return the last lines of an append-only file. The first line may be incomplete."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - RUNS_BYTES_MAX))
            return file.read(RUNS_BYTES_MAX).splitlines()
    except FileNotFoundError:
        return []
