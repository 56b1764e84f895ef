"""Keep commands from leaving OpenSSH with a CA whose revocations no longer arrive."""

from collections.abc import Callable, Mapping
from typing import Any

from broker.cli.context import CLIContext
from broker.common.errors import ConflictError
from broker.common.host import openssh
from broker.common.sentences import with_sudo
from broker.wire.monitoring.problems import ProblemCode


def require_disabled(ctx: CLIContext) -> None:
    """Raise `ConflictError` if this node maintains the host's SSH configuration."""
    if openssh.load_ssh_setup_for_node(ctx.home) is not None:
        raise ConflictError(
            "SSH is enabled, and this host would keep trusting a CA whose revocations no longer "
            "reach it; nothing was changed",
            hint=t"make sure that you can log in without a certificate, then run: "
            t"{with_sudo(ctx.format_command('ssh disable'))}",
        )


def require_same_mesh(ctx: CLIContext, check_join: Callable[[], Mapping[str, Any]]) -> None:
    """Let a host with SSH enabled join only the mesh that it trusts.

    `check_join` returns the result of a dry run, which names the mesh.
    """
    if (setup := openssh.load_ssh_setup_for_node(ctx.home)) is not None:
        mesh = check_join()
        if not setup.belongs_to(mesh.get("mesh_id", ""), [mesh.get("pin", "")]):
            require_disabled(ctx)


def warn_if_unmaintained(ctx: CLIContext) -> None:
    """Warn if the settings have lost `ssh.enabled`, as after restoring an older backup."""
    if not ctx.settings.ssh.enabled and openssh.load_ssh_setup_for_node(ctx.home) is not None:
        ctx.screen.warn(
            ProblemCode.SSH_UNMAINTAINED,
            t"OpenSSH trusts the mesh's CA, but ssh.enabled is off and nothing updates its "
            t"revocation lists; run {with_sudo(ctx.format_command('ssh enable'))}, or ssh disable",
        )
