"""The report that ends every revoking command: where it holds, and what access remains.

The revocation has succeeded by then, so nothing here fails the command or sets its exit status.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Literal, assert_never

from msgspec.structs import replace

from broker.cli.commands import checking_nodes
from broker.cli.context import CLIContext
from broker.cli.terminal.json_output import to_json_value
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.display import renamed_commands
from broker.display.formatting import format_count, format_date
from broker.errors import MeshError, NotFoundError
from broker.text import abbreviate_list
from broker.wire import enforcement as wire
from broker.wire.dashboard import ListDashboardGrants
from broker.wire.inventory import HolderKind
from broker.wire.problems import ProblemCode

Verifier = Literal["nodes", "key_holders", "proxies", "ssh", "ssh_clients"]
NODES_WAIT_MS = 4_000
HOSTS_SHOWN = 20
_NOUNS = {
    "nodes": "host",
    "key_holders": "key holder",
    "ssh": "SSH server",
    "ssh_clients": "SSH client",
}
_KRLS: dict[Verifier, str] = {"ssh": "user-krl", "ssh_clients": "host-krl"}


def list_verifiers(kind: HolderKind) -> tuple[Verifier, ...]:
    """Return what has to refuse a revoked certificate, among the things that report to the CA."""
    match kind:
        case HolderKind.MEMBER | HolderKind.UNKNOWN:
            return ("nodes", "proxies")
        case HolderKind.GUEST | HolderKind.SERVICE | HolderKind.LOGIN:
            return ("proxies",)
        case HolderKind.SSH_USER | HolderKind.SSH_LOGIN:
            return ("ssh",)
        case HolderKind.SSH_HOST:
            return ("ssh_clients",)
        case _:
            assert_never(kind)


def note_lost_certificates(ctx: CLIContext, restored_at: int | None) -> None:
    """Say that verifiers that see only serial numbers accept a certificate that the CA has lost."""
    if restored_at is not None:
        _warn_of_loss(ctx, f"the CA was restored or rolled back on {format_date(restored_at)}")


def _warn_of_loss(ctx: CLIContext, cause: str) -> None:
    ctx.screen.warn(
        ProblemCode.ACCESS_UNRECORDED,
        f"{cause}; a certificate whose record was lost still passes servers that check only the "
        "CRL or OCSP; switch them to the revocation check, or revoke it by its file or its serial: "
        + ctx.format_command("cert revoke FILE"),
    )


def _poll_reach(ctx: CLIContext, verifier: Verifier, wait_ms: int) -> wire.Reach | None:
    """Wait until no online host lacks a change, and return the primary's last answer, if any."""
    api, seen = ctx.create_api_client(), list[wire.Reach]()

    def poll() -> bool | None:
        seen.append(getattr(api.call(wire.GetEnforcement()), verifier))
        return None if seen[-1].lacking else True

    with suppress(MeshError):
        poll_until_result_or_timeout(poll, wait_ms)
    return seen[-1] if seen else None


def note_machines_without_node(ctx: CLIContext, krl: str) -> None:
    command = ctx.format_command(f"ssh export {krl} -o FILE")
    ctx.screen.print_note(f"give machines without a node the new list: {command}")


def report_remaining(ctx: CLIContext, access: wire.Access) -> None:
    command = (
        f", run on {access.host}: certmesh {access.command}"
        if access.host
        else f": {ctx.format_command(renamed_commands.to_current(access.command))}"
    )
    ctx.screen.report(
        ProblemCode.ACCESS_REMAINS,
        f"the {access.what} {access.name} still has access; if that should end too{command}",
        access.name,
    )


def may_have_dashboard_grant(ctx: CLIContext, name: str) -> bool:
    """Return whether a guest may have a login to the dashboard, which key holders check."""
    try:
        grants = ctx.create_api_client().call(ListDashboardGrants()).grants
    except MeshError as error:
        return not isinstance(error, NotFoundError)  # a release without such logins
    return any(grant.person == name for grant in grants)


class Report:
    """Collects the parts of the report, and prints each one unless the output is JSON.

    Without `has_match`, the revocation matched nobody or failed in part, so no host counts as
    enforcing it. Hosts that lack it are still named, because it covers certificates that the CA may
    have lost.
    The operator has chosen to `keep` some names, so they get no warning. If the command is about a
    `revoked_host`, that host is not shown as an earlier installation.
    """

    def __init__(
        self,
        ctx: CLIContext,
        wait_ms: int | None = None,
        *,
        has_match: bool = True,
        keep: tuple[str, ...] = (),
        revoked_host: str = "",
    ) -> None:
        self._ctx, self._wait_ms, self._has_match = ctx, wait_ms, has_match
        self._keep = keep
        self._revoked_host = revoked_host
        self._parts: dict[str, Any] = {}
        self.checks: checking_nodes.CheckReach | None = None

    def add(self, verifier: Verifier, reach: wire.Reach, total: int = 0) -> None:
        """Add a part that the command has waited for itself."""
        self._parts[verifier] = reach if self._has_match else replace(reach, enforced_by=0)
        if self._ctx.json:
            return
        others = {
            "not yet enforced by": reach.lacking,
            "not enforced (sshd does not check the list; see certmesh doctor):": reach.ignoring,
            "not verified (the node cannot inspect sshd, or needs an upgrade):": reach.unverified,
            "not known (offline, on a timer or not reporting):": reach.away,
        }
        total = total or reach.enforced_by + sum(map(len, others.values()))
        screen = self._ctx.screen
        if self._has_match:
            hosts_text = format_count(total, _NOUNS[verifier])
            # A node does not watch ssh_config, and each user can override it.
            verb = "delivered to" if verifier == "ssh_clients" else "enforced by"
            screen.line(f"{verb} {reach.enforced_by} of {hosts_text}")
        elif any(others.values()):
            screen.line(f"some {_NOUNS[verifier]}s may not have the newest revocations:")
        for state, hosts in others.items():
            if hosts:
                screen.line(f"{state} {abbreviate_list(hosts, limit=HOSTS_SHOWN)}")

    def finish(
        self, verifiers: Iterable[Verifier], name: str = "", also: Iterable[str] = ()
    ) -> dict[str, Any]:
        """Wait for the verifiers, look for other access of the names, and return the JSON field."""
        verifiers = list(verifiers)
        if verifiers == ["proxies"] and may_have_dashboard_grant(self._ctx, name):
            verifiers.append("key_holders")
        for verifier in verifiers:
            if verifier == "proxies":
                self._wait_for_proxies()
            else:
                self._wait_for_hosts(verifier)
            if verifier not in self._parts and not self._ctx.json:
                self._ctx.screen.print_note(
                    f"not known (no report from the primary): {verifier.replace('_', ' ')}"
                )
        if "ssh" in self._parts or "proxies" in verifiers:
            with suppress(MeshError):
                self._note_former_hosts()
        for verifier, krl in _KRLS.items():
            if verifier in self._parts and not self._ctx.json:
                note_machines_without_node(self._ctx, krl)
        if name:
            try:
                self._find_other_access((name, *also))
            except MeshError:
                if not self._ctx.json:
                    self._ctx.screen.print_note(f"not known: what other access {name} has")
        if self._ctx.screen.has_problem(ProblemCode.CHANGE_UNREPLICATED):
            # Members return the revocations that they have seen, so give them time to fetch it.
            _poll_reach(self._ctx, "nodes", self._get_wait_ms("proxies"))
        return {"enforcement": to_json_value(wire.EnforcementReport(**self._parts))}

    def _note_former_hosts(self) -> None:
        """The CA cannot tell whether they still run, because they need not know its address."""
        hosts = self._ctx.create_api_client().call(wire.GetEnforcement()).former_hosts
        self._parts["former_hosts"] = hosts
        others = [host for host in hosts if host != self._revoked_host]
        if others and not self._ctx.json:
            self._ctx.screen.line(
                f"not counted: earlier installations on {abbreviate_list(others)}, which were "
                "revoked or replaced and get no revocations; switch off any that still runs"
            )

    def _get_wait_ms(self, verifier: Verifier) -> int:
        default = NODES_WAIT_MS if verifier in {"nodes", "key_holders"} else checking_nodes.WAIT_MS
        return (
            self._ctx.get_timeout_ms_or_default(default) if self._wait_ms is None else self._wait_ms
        )

    def _wait_for_hosts(self, verifier: Verifier) -> None:
        if (reach := _poll_reach(self._ctx, verifier, self._get_wait_ms(verifier))) is not None:
            self.add(verifier, reach)

    def _wait_for_proxies(self) -> None:
        checks, silent = checking_nodes.wait_for_new_crl(self._ctx, self._get_wait_ms("proxies"))
        if checks is None:
            return
        if not self._has_match:
            checks = replace(checks, enforcing=(), unverified=())
        self.checks = checks
        self._parts["proxies"] = wire.Reach(
            len(checks.enforcing) - len(checks.unverified),
            checks.lacking,
            checks.away + silent,
            checks.unverified,
            checks.bypassed,
        )
        checking_nodes.print_reach(self._ctx, checks)
        if not self._ctx.json:
            self._ctx.screen.print_note(
                "other servers refuse it only if they check the CRL; a probed one that fails to "
                "load it shows within minutes in: " + self._ctx.format_command("status")
            )
        if silent and not self._ctx.json:
            hosts = abbreviate_list(silent, limit=HOSTS_SHOWN)
            self._ctx.screen.line(
                f"not known (may run the revocation check, but has not reported): {hosts}"
            )

    def _find_other_access(self, names: Iterable[str]) -> None:
        api = self._ctx.create_api_client()
        views = [api.call(wire.ListAccess(name)) for name in names if name]
        found = tuple(dict.fromkeys(one for view in views for one in view.access))
        searched = ", ".join(dict.fromkeys(name for view in views for name in view.searched))
        self._parts.update(other_access=found, unmerged=views[0].unmerged)
        if searched and not self._ctx.json:
            self._ctx.screen.print_note(
                f"looked for other access only under these names: {searched}"
            )
        for host in views[0].unmerged:
            self._ctx.screen.print_note(
                f"the former primary {host} may have granted access that it did not replicate; "
                "if that host returns, repeat this command"
            )
            if self.checks is not None:
                _warn_of_loss(self._ctx, f"the former primary {host} has not returned")
        if (lost_at := views[0].primary_lost_at) is not None and self.checks is not None:
            _warn_of_loss(self._ctx, f"a primary was lost on {format_date(lost_at)}")
        warned = {(one["code"], one["subject"]) for one in self._ctx.screen.problems}
        for access in found:
            if access.name not in self._keep and (
                access.what != "SSH user"
                or (ProblemCode.LOGIN_KEY_REMAINS, access.name) not in warned
            ):
                report_remaining(self._ctx, access)
