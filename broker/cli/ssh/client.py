"""Check that the local ssh client trusts the mesh's hosts."""

from broker.cli.ssh import config
from broker.common.errors import ConflictError
from broker.common.host import openssh

CERTIFICATE_ALGORITHM = "ssh-ed25519-cert-v01@openssh.com"
DEFAULT_HOST_KEY_ALGORITHMS = ("ssh-ed25519", "ecdsa-sha2-nistp256", "rsa-sha2-512", "rsa-sha2-256")
"""What a server with default host keys offers besides its certificate."""


def list_known_hosts_files(options: config.Options) -> list[str]:
    """Return the client's own system-wide known_hosts files, which stay in effect.

    Raises:
        ConflictError: The client already has a revocation list, which ours would replace.
    """
    if set(options.get("revokedhostkeys", ())) - {"none", str(openssh.HOST_KRL)}:
        raise ConflictError(
            "ssh already sets RevokedHostKeys, which this would override",
            hint=f"remove it from {config.CLIENT_CONFIG}, or use @revoked lines in ssh_known_hosts",
        )
    files = options.get("globalknownhostsfile", [""])[0].split()
    return [file for file in files if file not in {"none", str(openssh.KNOWN_HOSTS)}]


def require_drop_in(options: config.Options) -> None:
    """Raise `ConflictError` unless ssh reads our KRL and trust anchors."""
    files = options.get("globalknownhostsfile", [""])[0].split()
    uses_krl = options.get("revokedhostkeys") == [str(openssh.HOST_KRL)]
    if not uses_krl or str(openssh.KNOWN_HOSTS) not in files:
        raise ConflictError(
            f"{openssh.CLIENT_DROP_IN} has no effect: it is not included, or an earlier setting "
            "overrides it",
            hint=f"make this the first line of {config.CLIENT_CONFIG}: "
            f"Include {openssh.CLIENT_DROP_IN}",
        )


def find_algorithm_problem(options: config.Options) -> str:
    """Return why ssh would not use the members' host certificates and what to do, or ""."""
    offered = (CERTIFICATE_ALGORITHM, *DEFAULT_HOST_KEY_ALGORITHMS)
    preferred = options.get("hostkeyalgorithms", [CERTIFICATE_ALGORITHM])[0].split(",")
    if next((name for name in preferred if name in offered), "") != CERTIFICATE_ALGORITHM:
        return (
            f"ssh ignores host certificates until {CERTIFICATE_ALGORITHM} comes first in "
            f"HostKeyAlgorithms in {config.CLIENT_CONFIG}"
        )
    if "ssh-ed25519" not in options.get("casignaturealgorithms", ["ssh-ed25519"])[0].split(","):
        return (
            "ssh rejects the mesh's host certificates until ssh-ed25519 is added to "
            f"CASignatureAlgorithms in {config.CLIENT_CONFIG}"
        )
    return ""
