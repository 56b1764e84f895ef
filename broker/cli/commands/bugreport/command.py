"""`certmesh bugreport`: write a diagnostic archive with secrets removed."""

import io
import tarfile

import click

from broker.cli.commands.bugreport import sections as bugreport_sections
from broker.cli.commands.bugreport.redaction import redact_secrets
from broker.cli.commands.cert.services import source_use
from broker.cli.context import CLIContext
from broker.cli.doctor.context import DoctorContext
from broker.cli.file_extensions import require_format_fits
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.cli.terminal.progress import show_progress
from broker.cli.user_files import expand_user_path, switch_to_user_who_can_create_file
from broker.common.clock import wall_clock_s
from broker.common.display.formatting import format_rfc3339, format_size
from broker.common.errors import StorageError
from broker.common.runtime.files import create_and_fsync_file
from broker.common.runtime.version import get_source_url

README = """\
Diagnostic report for one certmesh node, created by `certmesh bugreport`.

Keys, credentials, invites and tokens have been removed. The report still contains your host names
and addresses, and any hook output in the logs. Review it before sharing it.
"""


@click.command(cls=CommandWithGlobalOptions)
@click.option(
    "-o",
    "--output",
    default="",
    metavar="FILE",
    help="Output file (default: in the current directory).",
)
@pass_session
def bugreport(ctx: CLIContext, *, output: str) -> None:
    """Write a redacted diagnostic archive.

    The archive contains settings, versions, doctor and status output, and logs, but never keys. It
    is readable only by you. Works while the node is stopped.
    """
    now = wall_clock_s()
    timestamp = format_rfc3339(now).translate(str.maketrans("", "", "-:"))
    require_format_fits(output, "tar.gz")
    file = expand_user_path(output or f"certmesh-report-{timestamp}.tar.gz")
    doctor = DoctorContext(ctx, source_use.find_direct_use)
    with show_progress("collecting diagnostics"):
        archive = _build_archive(doctor, file.name.partition(".")[0], now)
    try:
        with switch_to_user_who_can_create_file(file):
            create_and_fsync_file(file, archive)
    except OSError as error:
        raise StorageError(
            f"cannot write {file}: {error.strerror}", hint="choose another path with -o"
        ) from None
    file = file.absolute()
    if ctx.json:
        ctx.screen.print_json("bugreport", {"file": str(file), "size_bytes": len(archive)})
    else:
        ctx.screen.line(f"{file}  ({format_size(len(archive))})")
        ctx.screen.print_note(
            "the archive contains your host names and addresses; review it before sharing"
        )
        if url := get_source_url():
            ctx.screen.print_note(f"report the bug at {url}")


def _build_archive(doctor: DoctorContext, top_dir: str, now: int) -> bytes:
    """Build the archive in memory, so that it can be written atomically. It is small."""
    secrets = list(bugreport_sections.read_node_secrets(doctor.paths, doctor.settings))
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in (
            ("README", README),
            *bugreport_sections.collect_bug_report_sections(doctor),
        ):
            content = redact_secrets(text, secrets).encode()
            entry = tarfile.TarInfo(f"{top_dir}/{name}")
            entry.size = len(content)
            entry.mtime = now
            entry.mode = 0o600
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()
