"""What `certmesh init` prints about a new mesh: its limits, the next steps and its secrets."""

import os
import sys
from collections.abc import Iterator

import msgspec
from msgspec.structs import asdict

from broker.cli.commands.init import profiles, recovery_kit
from broker.cli.context import OPERATOR_VARIABLE, CLIContext
from broker.cli.terminal.json_output import to_json_value
from broker.common.display.example_domain import choose_example_domain
from broker.common.display.formatting import group_digits
from broker.common.sentences import Sentence, Wording
from broker.wire.authority.ca import CreateMeshResult
from broker.wire.authority.profiles import ProfileDefaults
from broker.wire.authority.root_kind import RootKind

Rows = Iterator[tuple[str, Wording]]

ROOT_RISK = "whoever unlocks its key can impersonate any website to the devices that trust it"


class NewMesh(msgspec.Struct, frozen=True):
    """A mesh that was just created, and how.

    Attributes:
        generated_passphrase: Empty if the user supplied one, which is never printed.
        sign: The command that signs the CSR for an external root, and the file that it writes.
        shows_profile: False if the user asked for neither a profile nor TOTP codes.
    """

    created: CreateMeshResult
    profile: ProfileDefaults
    generated_passphrase: str
    sign: tuple[str, str] | None
    root_kind: RootKind
    shows_profile: bool
    shows_totp_key: bool
    will_start: bool

    def print(self, ctx: CLIContext) -> None:
        if ctx.json:
            self._print_json(ctx)
            return
        screen = ctx.screen
        created = self.created
        screen.report_all(created.problems)
        screen.line(f'mesh "{created.name}" created; this host is {created.host}')
        screen.line()
        screen.print_label_value_pairs([*self._iter_ca_rows(ctx), *self._iter_name_rows(ctx)])
        screen.line()
        self._print_next_steps(ctx)
        # The secrets come last, so that they stay on a 24-line screen.
        if secrets := list(self._iter_secret_rows()):
            screen.line()
            screen.line("write this down now: it is shown only once")
            screen.print_label_value_pairs(secrets)

    def _print_json(self, ctx: CLIContext) -> None:
        payload = to_json_value(self.created) | asdict(self.profile)
        payload |= {"name": self.created.name, "profile": self.profile.name, "home": str(ctx.home)}
        payload |= {"next": [command for command, _ in self._iter_steps(ctx)], "changed": True}
        if self.generated_passphrase:
            payload["passphrase"] = self.generated_passphrase
        ctx.screen.print_json("init", payload)

    def _print_next_steps(self, ctx: CLIContext) -> None:
        steps = list(self._iter_steps(ctx))
        if self.profile.operator_required and not ctx.operator and os.geteuid() == 0:
            export = f"export {OPERATOR_VARIABLE}=YOU"
            steps.insert(0, (export, "set an operator name for the audit log"))
        ctx.screen.line("next")
        for command, remark in steps:
            ctx.screen.line(t"  {command}   ({remark})" if remark else t"  {command}")

    def _iter_steps(self, ctx: CLIContext) -> Iterator[tuple[Wording, str]]:
        """Yield each command with a remark, which may be empty."""
        created = self.created
        if not self.will_start:
            yield ctx.format_command("up"), ""
        if not self.profile.unattended:  # hosts cannot join while the CA is locked
            yield ctx.format_command("ca unlock"), "required after each start"
        add = "cert add wiki --backend 3000 --allow everyone"
        if not created.host_domain and "*.local" not in created.permitted_names:
            domain = choose_example_domain("", created.permitted_names, created.domain)
            add += f" --name wiki.{domain}"
        yield ctx.format_command(add), "needs nginx or Caddy"
        yield ctx.format_command("invite create HOST"), ""
        yield ctx.format_command("status"), ""
        if self.sign is not None:
            command, signed_file = self.sign
            yield command, "on the machine with the root key"
            yield ctx.format_command(f"ca install {signed_file}"), ""
        else:
            yield ctx.format_command("trust page --enable"), "offers the root to your devices"

    def _iter_ca_rows(self, ctx: CLIContext) -> Rows:
        yield "CA", f"sha256 {group_digits(self.created.pin)}"
        if self.shows_profile:
            yield "profile", f"{self.profile.name}: {profiles.describe_profile(self.profile)}"
        if ctx.verbose:
            yield "settings", str(ctx.settings_file)

    def _iter_name_rows(self, ctx: CLIContext) -> Rows:
        created = self.created
        if created.host_domain:
            yield "host names", f"HOST.{created.host_domain}"
        elif ctx.verbose:
            command = ctx.format_command("ca policy set host_domain=DOMAIN")
            yield "host names", Sentence(t"HOST.{created.domain}; to add a domain: {command}")
        yield "may sign", ", ".join(created.permitted_names)
        yield "", ", ".join(created.permitted_networks) or "no IP addresses"
        if self.root_kind == "policy":
            cost = "permitting more requires a new root on every device"
            yield "", f"the root has the same limits: {cost}"
        elif ctx.verbose:
            yield (
                "",
                Sentence(t"to permit more: {ctx.format_command('ca reissue --domain DOMAIN')}"),
            )
        if self.root_kind == "unlimited":
            yield "root", f"unlimited: {ROOT_RISK}"

    def _iter_secret_rows(self) -> Rows:
        if self.shows_totp_key:
            yield "TOTP key", group_digits(self.created.totp_key.replace(" ", ""))
            yield "", "optional: lets hosts join with a code from an authenticator app"
        if self.generated_passphrase:
            yield "passphrase", self.generated_passphrase
            yield "", "unlocks the CA; you need it to renew the CA or add a domain"
        if self.created.recovery:  # it is empty if it went to a file
            first, *others = recovery_kit.format_secret_lines(self.created.recovery)
            yield "recovery", first
            yield from (("", line) for line in others)
            yield "", "the recovery kit: you cannot restore a backup without it"


def print_totp_qr(ctx: CLIContext, created: CreateMeshResult) -> None:
    ctx.screen.print_note("TOTP key, to scan with an authenticator app:")
    ctx.screen.draw_qr(created.totp_uri, sys.stderr)
    sys.stderr.flush()
