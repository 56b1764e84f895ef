"""`certmesh cert revoke`: revoke a certificate of any holder."""

import re
from contextlib import suppress
from typing import Any

import click
from msgspec.structs import replace

from broker.cli.api import service_grants
from broker.cli.commands.cert.inventory import NOUNS, fetch_certificates
from broker.cli.commands.cert.services import admin
from broker.cli.commands.device import output
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.revocation import enforcement
from broker.cli.revocation import options as revoking
from broker.cli.terminal import pki_input
from broker.cli.terminal.json_output import to_json_value
from broker.common.display import theft_text
from broker.common.display.services import build_revocation_error
from broker.common.duration import Duration
from broker.common.errors import MeshError, StorageError
from broker.common.sentences import Command
from broker.wire.certificates import inventory
from broker.wire.certificates.guests import get_service_name
from broker.wire.hostname import is_dns_name
from broker.wire.journal.records.revocation import is_theft
from broker.wire.monitoring.problems import ProblemCode

SERIAL_DIGITS_MIN = 12
_SERIAL = re.compile(r"(?:serial=|0x)?([0-9a-f][0-9a-f: ]{0,127})")
"""Also accepts the forms that openssl and browsers print."""


@click.command(cls=CommandWithGlobalOptions)
@click.argument("target", metavar="SERIAL|FILE|SERVICE@HOST")
@output.reason_option
@output.compromised_option
@revoking.DRY_RUN_OPTION
@revoking.WAIT_OPTION
@pass_session
def revoke(
    ctx: CLIContext,
    *,
    target: str,
    reason: str,
    compromised: bool,
    dry_run: bool,
    wait: Duration,
) -> int:
    """Revoke one certificate, or a service.

    The CA needs no record of a certificate, so this also works after a restore. A service or device
    can obtain a new one. Revoking the certificate that a host uses revokes the host.

    SERVICE@HOST revokes all certificates of a service and frees its names, even if HOST is gone.
    """
    try:
        serial, der = _read_serial_or_certificate_file(target)
    except StorageError as error:
        service, _, host = target.lower().partition("@")
        if is_dns_name(service) and is_dns_name(host):
            return admin.revoke(
                ctx, target.lower(), reason, compromised=compromised, dry_run=dry_run, wait=wait
            )
        _reject_bare_service(ctx, target)
        hint = "give a certificate's file or serial; to revoke a device by name: "
        raise StorageError(
            error.detail, hint=hint + Command("certmesh device revoke DEVICE")
        ) from None
    if len(target) < SERIAL_DIGITS_MIN and not der:
        _reject_bare_service(ctx, target)  # `db` is also a serial number
    if not der and not ctx.print_request:
        _reject_public_serial(ctx, serial)
    api = ctx.create_api_client()
    request = inventory.RevokeCertificate(serial, reason, compromised=compromised, certificate=der)
    result = ctx.unless_done(lambda: api.call(replace(request, dry_run=True)))
    if dry_run:
        return _print_plan(ctx, serial, result)
    if result is not None:
        ctx.confirm(f"Revoke {_describe_revocation(result)}?", "nothing was revoked")
        result = api.call(request)
        if not ctx.json:
            ctx.screen.line(f"revoked {_describe_revocation(result)}")
            _print_revocation_follow_up_notes(ctx, result, compromised=compromised)
        _report_key_holders(ctx, result, is_stolen=compromised or is_theft(reason))
    details, status = _report_enforcement(ctx, serial, result, wait, has_file=bool(der))
    if ctx.json:
        details |= to_json_value(result) if result is not None else {}
        changed = result is not None
        ctx.screen.print_json("cert-revoke", {"serial": serial, "changed": changed} | details)
    return status


def _print_plan(ctx: CLIContext, serial: str, plan: inventory.CertificateRevocation | None) -> int:
    subject = f"certificate {serial}"
    payload = {"serial": serial}
    if plan is not None:
        subject = _describe_revocation(plan)
        payload |= to_json_value(plan)
        _report_key_holders(ctx, plan, is_stolen=False)
    text = revoking.describe_plan(subject, is_done=plan is None)
    return revoking.finish_dry_run(ctx, text, "cert-revoke", payload)


def _report_key_holders(
    ctx: CLIContext, result: inventory.CertificateRevocation, *, is_stolen: bool
) -> None:
    for holder in result.key_holders:
        text = theft_text.describe_custody(holder, "stolen" if is_stolen else "held")
        ctx.screen.report(ProblemCode.CA_KEY_EXPOSED, text, holder)


def _reject_bare_service(ctx: CLIContext, target: str) -> None:
    with suppress(MeshError):
        guests = service_grants.list_guests(ctx.create_api_client())
        hosts = [one.host for one in guests if one.host and get_service_name(one.label) == target]
        if hosts:
            choices = " or ".join(f"{target}@{host}" for host in hosts)
            raise click.UsageError(f"to revoke the service {target}, name its host: {choices}")


def _reject_public_serial(ctx: CLIContext, serial: str) -> None:
    """The CA would list any serial. It checks the issuer only of a certificate's file."""
    for one in service_grants.list_public(ctx.create_api_client()):
        if one.serial == serial:
            error = build_revocation_error(f"{one.name} on {one.host}")
            error.marked_hint += "; if the mesh did issue it, give its file instead of its serial"
            raise error


def _report_enforcement(
    ctx: CLIContext,
    serial: str,
    result: inventory.CertificateRevocation | None,
    wait: Duration,
    *,
    has_file: bool,
) -> tuple[dict[str, Any], int]:
    """Return the JSON field and the exit status."""
    entries = [result.certificate, *result.same_key] if result else []
    if result is None:  # it was revoked before
        with suppress(MeshError):
            entries = [
                one
                for one in fetch_certificates(ctx, "revoked", "")
                if one.serial.lstrip("0") == serial
            ]
    kinds = [kind for kind in inventory.HolderKind if any(one.kind == kind for one in entries)]
    verifiers = dict.fromkeys(one for kind in kinds for one in enforcement.list_verifiers(kind))
    is_unmatched = kinds == [inventory.HolderKind.UNKNOWN] and not has_file
    if is_unmatched:
        ctx.screen.warn(
            ProblemCode.ACCESS_NOT_FOUND,
            "the CA cannot tell whether any certificate has this serial, so check that its client "
            "is now refused; the serialNumber in a certificate's subject is a different value",
            serial,
        )
    report = enforcement.Report(ctx, wait.ms, has_match=not is_unmatched)
    details = report.finish(verifiers, entries[0].holder if entries else "")
    return details, report.get_exit_status()


def _read_serial_or_certificate_file(target: str) -> tuple[str, bytes]:
    """Return the serial number, and the certificate if `target` names a file."""
    if match := _SERIAL.fullmatch(target.strip().lower()):
        return re.sub("[: ]", "", match[1]).lstrip("0") or "0", b""
    from cryptography import x509  # noqa: PLC0415 (slow import)

    der = pki_input.load_without_password(target).get_leaf_certificate()
    return f"{abs(x509.load_der_x509_certificate(der).serial_number):x}"[:128], der


def _describe_revocation(result: inventory.CertificateRevocation) -> str:
    entry = result.certificate
    if entry.kind != "unknown":
        text = f"certificate {entry.serial} of {NOUNS.get(entry.kind, entry.kind)} {entry.holder}"
    else:
        names = f" for {', '.join(entry.names)}" if entry.names else ""
        text = f"certificate {entry.serial}{names}, which this CA has no record of issuing"
    if result.same_key:
        holders = ", ".join(dict.fromkeys(other.holder for other in result.same_key))
        text += f", and the other certificates for its key ({holders})"
    if result.revoked_members:
        text += f", and with it the host {', '.join(result.revoked_members)} and its services"
    return text


def _print_revocation_follow_up_notes(
    ctx: CLIContext, result: inventory.CertificateRevocation, *, compromised: bool
) -> None:
    entry = result.certificate
    if compromised:
        ctx.screen.print_note("its key will never be certified again")
    for host in result.revoked_members:
        command = ctx.format_command(f"invite create {host}")
        ctx.screen.print_note(t"to let {host} join again: {command}")
    if entry.kind == "guest" and entry.method == "acme":
        command = ctx.format_command(f"device revoke {entry.holder}")
        ctx.screen.print_note(t"its ACME client can order another; to prevent that: {command}")
