"""`certmesh trust page`: turn the public trust page on or off, and print its address."""

import ssl
import sys

import click

from broker.cli.context import CLIContext
from broker.cli.node import named_url, shared_settings
from broker.cli.node.readiness import accepts_tcp_connections
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal import qr_code
from broker.cli.terminal.polling import poll_until_result_or_timeout
from broker.cli.truststore.anchor import load_node_trust_anchors
from broker.common import path_checks
from broker.common.certfiles.root_formats import RootFingerprints, compute_root_fingerprints
from broker.common.display.formatting import group_digits
from broker.common.errors import ConflictError, MeshError
from broker.common.host.trust_page import DEFAULT_TRUST_PAGE_PORT, get_trust_page_url
from broker.common.runtime.exit_codes import Exit
from broker.common.sentences import Command
from broker.common.settings import shared
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.monitoring.sharing import GetSharedSettings
from broker.wire.node import GetNode

OPEN_TIMEOUT_MS = 5_000


@click.command(cls=CommandWithGlobalOptions)
@click.option("--enable/--disable", default=None, help="Turn the page on or off.")
@click.option(
    "--port",
    type=click.IntRange(1, 65_535),
    help=f"Turn the page on, on this port (default: {DEFAULT_TRUST_PAGE_PORT}).",
)
@click.option("--qr/--no-qr", default=None, help="Print a QR code (default: on a terminal).")
@shared_settings.local_option
@pass_session
def page(
    ctx: CLIContext, *, enable: bool | None, port: int | None, qr: bool | None, local: bool
) -> int:
    """Show or enable the page where phones and laptops get the root certificate.

    On a key holder, a change applies to every key holder. Any other host can serve the page too.
    It uses plain HTTP, so compare the fingerprint that the device shows with the one printed here.
    With --enable, key holders also answer OCSP at /ocsp. Exits with status 3 if the page is on but
    not being served.
    """
    if enable is False and port:
        raise click.UsageError("--disable cannot be used with --port")
    anchors = load_node_trust_anchors(ctx)
    change = _change_settings(ctx, port, enable=enable, local=local)
    is_starting = change.is_running
    url = get_trust_page_url(ctx.settings)
    listen = ctx.settings.listen.http
    is_serving = bool(url) and _wait_for_listener(listen, is_starting=is_starting)
    root, *others = (compute_root_fingerprints(ssl.PEM_cert_to_DER_cert(a.pem)) for a in anchors)
    other_urls = _fetch_other_urls(ctx)
    if ctx.json:
        result = {"url": url, "serving": is_serving, "pin": root.sha256, "sha1": root.sha1}
        result |= {"other_pins": [other.sha256 for other in others], "changed": change.changed}
        ctx.screen.print_json_at_end(
            "trust-page", result | {"holders": change.holders, "other_urls": other_urls}
        )
    else:
        _print_summary(ctx, url, other_urls, root, others)
        if url and (sys.stdout.isatty() if qr is None else qr):
            ctx.screen.draw_qr(url, sys.stdout)
            ctx.screen.print_note(qr_code.ANDROID_NOTE)
        if is_serving:
            _print_next_steps(ctx, url, root.sha256)
        elif not url and enable is None:
            ctx.screen.print_note(t"to turn it on: {ctx.format_command('trust page --enable')}")
    # Enabling the page of a stopped node has succeeded; the note above says when it takes effect.
    if url and not is_serving and (is_starting or not (enable or port)):
        ctx.screen.warn(
            ProblemCode.LISTENER_DOWN,
            t"nothing is listening on {listen}; see {ctx.format_command('doctor')}",
        )
        return Exit.ATTENTION
    return Exit.OK


def _change_settings(
    ctx: CLIContext, port: int | None, *, enable: bool | None, local: bool
) -> shared_settings.SharedSettingsChange:
    if enable is None and not port:
        return shared_settings.SharedSettingsChange(changed=False, is_running=False)
    if (enable or port) and path_checks.exists(ctx.paths.timer):
        raise ConflictError(
            "this node runs from a timer, so it cannot serve the page",
            hint="run this command on a host that is always up",
        )
    address = None
    if enable is not False:
        address = shared_settings.choose_listen_address(
            ctx, "trust-page", port, DEFAULT_TRUST_PAGE_PORT, local=local
        )
    values = {"listen.http": address, "ocsp.enabled": True if address else None}
    return shared_settings.change(ctx, "trust-page", values, local=local)


def _wait_for_listener(listen: str, *, is_starting: bool) -> bool:
    timeout_ms = OPEN_TIMEOUT_MS if is_starting else 0
    return bool(
        poll_until_result_or_timeout(lambda: accepts_tcp_connections(listen) or None, timeout_ms)
    )


def _print_summary(
    ctx: CLIContext,
    url: str,
    other_urls: dict[str, str],
    root: RootFingerprints,
    others: list[RootFingerprints],
) -> None:
    named = named_url.prefer_host_domain(ctx, url)
    rows = [("trust page", named or "off")]
    if named != url:
        rows.append(("without DNS", url))
    rows += [(f"also on {host}", other_url) for host, other_url in other_urls.items()]
    if url and ctx.settings.ocsp.enabled and path_checks.exists(ctx.paths.authority):
        rows.append(("OCSP", f"{url}ocsp"))
    for label, each in (("", root), *(("other root ", other) for other in others)):
        rows.append((f"{label}SHA-256", group_digits(each.sha256)))
        rows.append((f"{label}SHA-1", f"{group_digits(each.sha1)} (Windows thumbprint)"))
    ctx.screen.print_label_value_pairs(rows)


def _print_next_steps(ctx: CLIContext, url: str, pin: str) -> None:
    ctx.screen.print_note(
        "open the page on each device, and compare the fingerprint that the device shows"
    )
    ctx.screen.print_note(
        Command(f"sudo certmesh trust install --url {url} --pin {pin}", on="Linux")
    )


def _fetch_other_urls(ctx: CLIContext) -> dict[str, str]:
    """Return the page's URL on each other key holder that follows the mesh's setting, by host."""
    listen = shared.read_file(ctx.paths.data).get("trust-page", {}).get("listen.http")
    if not listen:
        return {}
    api = ctx.create_api_client()
    port = split_host_and_port(listen)[1]
    try:
        overriding = api.call(GetSharedSettings()).overrides.get("trust-page", ())
        holders = api.call(GetNode()).key_holders
    except MeshError:
        return {}  # a stopped node prints only its own address
    return {
        holder.host: f"http://{join_host_port(holder.addresses[0], port)}/"
        for holder in holders
        if holder.addresses and holder.host not in overriding
    }
