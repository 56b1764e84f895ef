"""`certmesh version`: print version information."""

import platform
import sqlite3
import ssl
from pathlib import Path

import click
import zmq

import broker
from broker.cli.context import CLIContext
from broker.cli.options import CommandWithGlobalOptions, pass_session
from broker.common import path_checks
from broker.common.runtime import bundle
from broker.common.runtime.version import UNKNOWN, get_installed_version
from broker.wire.codec import WIRE_VERSION

COMMIT_PREFIX_LENGTH = 12


@click.command(cls=CommandWithGlobalOptions, as_owner=False)
@pass_session
def version(ctx: CLIContext) -> None:
    """Print the versions of certmesh and its dependencies."""
    versions = collect_versions()
    if ctx.json:
        ctx.screen.print_json("version", versions)
    else:
        ctx.screen.print_label_value_pairs([(name, str(value)) for name, value in versions.items()])


def collect_versions() -> dict[str, str | int]:
    versions: dict[str, str | int] = {
        "version": get_installed_version(),
        "commit": read_commit(Path(broker.__file__).parents[1]),
        "python": platform.python_version(),
        "openssl": ssl.OPENSSL_VERSION,
        "libzmq": zmq.zmq_version(),
        "sqlite": sqlite3.sqlite_version,
        "wire": WIRE_VERSION,
        "bundled": "no",
    }
    if package := bundle.read():
        versions["bundled"] = f"revision {package.revision}, components of {package.locked_on}"
    return versions


def read_commit(root: Path) -> str:
    """Return the commit that contrib/build_hook.py recorded, else the checkout's, or `UNKNOWN`."""
    recorded = root / "broker/common/runtime/COMMIT"
    try:
        if path_checks.exists(recorded):
            return recorded.read_text(encoding="ascii").strip()
        return _resolve_git_head(root / ".git")
    except OSError, UnicodeDecodeError:
        return UNKNOWN


def _resolve_git_head(git: Path) -> str:
    """Resolve HEAD to a commit. Supports worktrees and packed refs."""
    if path_checks.is_file(git):
        git = git.parent / git.read_text(encoding="utf-8").removeprefix("gitdir: ").strip()
    head = (git / "HEAD").read_text(encoding="ascii").strip()
    name = head.removeprefix("ref: ")
    if name == head:
        return head[:COMMIT_PREFIX_LENGTH]
    shared = git / "commondir"
    common = git / shared.read_text(encoding="utf-8").strip() if path_checks.exists(shared) else git
    if path_checks.exists(common / name):
        return (common / name).read_text(encoding="ascii").strip()[:COMMIT_PREFIX_LENGTH]
    packed = (common / "packed-refs").read_text(encoding="utf-8").splitlines()
    return next(
        (line[:COMMIT_PREFIX_LENGTH] for line in packed if line.endswith(f" {name}")), UNKNOWN
    )
