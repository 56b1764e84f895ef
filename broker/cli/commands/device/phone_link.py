"""`certmesh device make --link`: show the node's link for a phone, and close it afterwards."""

import select
import sys
from contextlib import suppress
from urllib.parse import urlsplit

import click
from msgspec import to_builtins

from broker.cli.api.client import APIClient
from broker.cli.commands.access import print_opened_sites
from broker.cli.context import CLIContext
from broker.cli.terminal import interrupts, qr_code
from broker.common.display.formatting import format_rfc3339, group_digits
from broker.common.errors import MeshError
from broker.common.runtime.exit_codes import Exit
from broker.wire.certificates.phone_link import LINKS_PATH, CreatePhoneLinkBody, PhoneLink

POLL_S = 0.5


def send(ctx: CLIContext, body: CreatePhoneLinkBody, *, has_file_options: bool) -> int:
    """Keep the link open until Enter or its expiry. With --json, only open it."""
    if has_file_options:
        raise click.UsageError(
            "--link sends a PKCS #12 file with a new password, so it takes none of --output, "
            "--format, --password-file, --modern, --short-chain and --probe"
        )
    api = ctx.create_api_client()
    link = api.post(LINKS_PATH, PhoneLink, body)
    ctx.screen.report_all(link.problems)
    if ctx.json:
        payload: dict[str, object] = {
            "device": link.label,
            "url": link.url,
            "password": link.password,
        }
        payload |= {"expires_at": format_rfc3339(link.expires_at)}
        payload |= {"sites": list(link.sites)} if link.sites else {}
        ctx.screen.print_json("guest-link", {**payload, "roots": to_builtins(link.roots)})
        return Exit.OK
    with interrupts.raise_once() as ignore_signals:
        try:
            _print_link(ctx, link)
            link = _watch(ctx, api, link)
        finally:
            try:
                ignore_signals()
            finally:  # the first signal may arrive just now
                with suppress(MeshError):  # a stopped node has closed it
                    link = api.post(f"{LINKS_PATH}/{link.link_id}/close", PhoneLink)
    return _print_result(ctx, link)


def _print_link(ctx: CLIContext, link: PhoneLink) -> None:
    if sys.stdout.isatty():
        ctx.screen.draw_qr(link.url, sys.stdout)
    ctx.screen.line(f"link: {link.url}")
    ctx.screen.line(f"password: {link.password}")
    for root in link.roots:
        ctx.screen.line(f"root, SHA-256: {group_digits(root.sha256)}")
        ctx.screen.line(f"root, SHA-1 (Windows): {group_digits(root.sha1)}")
    sys.stdout.flush()
    ctx.screen.print_note(
        f"open the link on the phone within ten minutes; the firewall must allow port "
        f"{urlsplit(link.url).port}"
    )
    ctx.screen.print_note(qr_code.ANDROID_NOTE)
    ctx.screen.print_note(
        "type the password only where the phone imports the file, never in a web page"
    )


def _watch(ctx: CLIContext, api: APIClient, link: PhoneLink) -> PhoneLink:
    ending = "; press Enter once the phone has imported it" if ctx.is_interactive else ""
    while link.url and not _wait_for_enter(ctx):
        before = link
        try:
            link = api.get(f"{LINKS_PATH}/{link.link_id}", PhoneLink)
        except MeshError:
            ctx.screen.line(
                "do not use the link above: the node has restarted or does not answer; "
                "repeat this command for a new one"
            )
            sys.stdout.flush()
            raise
        for address in link.sent_to[len(before.sent_to) :]:
            ctx.screen.line(f"sent to {address}{ending}")
        ctx.screen.report_all(one for one in link.problems if one not in before.problems)
        if link.error not in {"", before.error} and not link.is_revoked:
            ctx.screen.line(t"not sent: {link.marked_error}")
        sys.stdout.flush()
    return link


def _wait_for_enter(ctx: CLIContext) -> bool:
    """Wait for a moment, and return whether Enter was pressed."""
    readable, _, _ = select.select([sys.stdin] if ctx.is_interactive else [], [], [], POLL_S)
    if readable:
        sys.stdin.readline()
    return bool(readable)


def _print_result(ctx: CLIContext, link: PhoneLink) -> int:
    if link.is_revoked:
        ctx.screen.line(t"closed the link: {link.marked_error}")
        return Exit.ATTENTION
    if link.sent_to and link.not_after:
        until = format_rfc3339(link.not_after)
        ctx.screen.line(f"closed the link; the certificate of {link.label} is valid until {until}")
        print_opened_sites(ctx, link.label, link.sites)
        if link.earlier_until:
            ctx.screen.print_note(
                t"its earlier certificate stays valid; if that is on a phone that you no longer "
                t"use, find its serial with {ctx.format_command(f'device show {link.label}')}, "
                t"and run: {ctx.format_command('cert revoke SERIAL')}"
            )
        return Exit.OK
    effect = "keeps its earlier certificate" if link.earlier_until else "has no certificate yet"
    ctx.screen.line(f"closed the link, which nobody used; {link.label} {effect}")
    return Exit.ATTENTION
