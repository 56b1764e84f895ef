"""`certmesh ca export`: export the CA certificates and CRLs."""

import base64
import sys
from pathlib import Path
from typing import get_args

import click

from broker.cli.context import CLIContext
from broker.cli.file_extensions import require_format_fits
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.user_files import expand_user_path, switch_to_user_who_can_replace_file
from broker.common.certfiles.root_formats import RootFormat, encode_root_certificate
from broker.common.errors import ConflictError, StorageError
from broker.common.runtime.files import write_atomic
from broker.common.sentences import Command
from broker.wire.hosts.enrollment import CACertificatesAndCRLsReply
from broker.wire.node import GetNode

PUBLIC_MODE = 0o644
CERTIFICATE_LABEL = "CERTIFICATE"
CRL_LABEL = "X509 CRL"
FORMAT_BY_SUFFIX: dict[str, RootFormat] = {".der": "der", ".mobileconfig": "mobileconfig"}


@click.command(cls=CommandWithGlobalOptions)
@click.option(
    "--bundle", is_flag=True, help="Export the intermediate and root certificates, root last."
)
@click.option("--next", "coming", is_flag=True, help="Export the new root during a `ca rollover`.")
@click.option("--crl", is_flag=True, help="Export the current CRLs.")
@click.option(
    "--format",
    "form",
    type=click.Choice(get_args(RootFormat)),
    help="File format; mobileconfig is an Apple profile (default: pem, unless FILE ends in .der or "
    ".mobileconfig).",
)
@click.option("-o", "--output", default="", metavar="FILE", help="Write to FILE instead of stdout.")
@pass_session
def export(
    ctx: CLIContext, *, bundle: bool, coming: bool, crl: bool, form: RootFormat | None, output: str
) -> None:
    """Export the root certificate, chain or CRLs.

    Works on any host. The output contains no secrets.
    """
    if bundle + coming + crl > 1:
        raise click.UsageError("--bundle, --next and --crl are mutually exclusive")
    form = _choose_format(form, output, bundle=bundle, crl=crl)
    if form != "pem" and not output and (ctx.json or sys.stdout.isatty()):
        raise click.UsageError(f"--format {form} requires -o FILE")
    trust = ctx.create_api_client().get("/v1/ca/trust", CACertificatesAndCRLsReply)
    if coming:
        text = _encode_next_root_pem(trust)
    elif crl:
        text = _encode_crls_pem(trust)
    else:
        text = _encode_ca_chain_pem(trust, bundle=bundle)
    if form == "pem":
        content = text.encode()
    elif crl:
        content = trust.crl
        ctx.screen.print_note("DER holds one CRL, so the root's CRL is left out")
    else:
        mesh = ctx.create_api_client().call(GetNode()).mesh
        root = trust.next_root if coming else trust.root
        content = encode_root_certificate(root, form, mesh.name if mesh else "")
    if output:
        _write_public_file(expand_user_path(output), content)
    if ctx.json:
        payload = {"pem": text, "file": output, "crl_number": trust.crl_number}
        ctx.screen.print_json("ca-export", payload)
    elif output:
        ctx.screen.print_note(f"wrote {output}")
    else:
        click.echo(content, nl=False)


def _choose_format(form: RootFormat | None, output: str, *, bundle: bool, crl: bool) -> RootFormat:
    """Return the format, which must fit both the content and the file's extension."""
    form = form or FORMAT_BY_SUFFIX.get(Path(output).suffix.lower(), "pem")
    if form != "pem" and (bundle or (crl and form != "der")):
        raise click.UsageError(
            f"{'--bundle' if bundle else '--crl'} does not fit in {form} format; use --format pem"
        )
    require_format_fits(output, ("crl" if form == "pem" else "der-crl") if crl else form)
    return form


def _encode_ca_chain_pem(trust: CACertificatesAndCRLsReply, *, bundle: bool) -> str:
    chain = [trust.issuing, trust.root] if bundle else [trust.root]
    return "".join(_encode_pem(der, CERTIFICATE_LABEL) for der in chain if der)


def _encode_next_root_pem(trust: CACertificatesAndCRLsReply) -> str:
    if not trust.next_root:
        raise ConflictError(
            "this host does not know of a pending new root",
            hint=t"after `{Command('certmesh ca rollover finish')}`, the new root is the current "
            t"one: {Command('certmesh ca export')}",
        )
    return _encode_pem(trust.next_root, CERTIFICATE_LABEL)


def _encode_crls_pem(trust: CACertificatesAndCRLsReply) -> str:
    """Return the intermediate and root CRLs; checking a whole chain requires both."""
    if not trust.crl:
        raise ConflictError(
            "no CRL has been signed yet, or it exceeds the response size limit",
            hint="unlock the CA on the primary so that it can sign a CRL",
        )
    return "".join(_encode_pem(der, CRL_LABEL) for der in (trust.crl, trust.root_crl) if der)


def _encode_pem(der: bytes, label: str) -> str:
    text = base64.b64encode(der).decode()
    body = "\n".join(text[start : start + 64] for start in range(0, len(text), 64))
    return f"-----BEGIN {label}-----\n{body}\n-----END {label}-----\n"


def _write_public_file(path: Path, content: bytes) -> None:
    try:
        with switch_to_user_who_can_replace_file(path):
            write_atomic(path, content, PUBLIC_MODE)
    except OSError as error:
        raise StorageError(
            f"cannot write {path}: {error.strerror}",
            hint="choose another path with -o, or omit -o to write to stdout",
        ) from None
