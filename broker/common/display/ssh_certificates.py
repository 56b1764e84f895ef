"""Select the SSH certificates that `certmesh ssh list` and the dashboard show."""

from collections.abc import Sequence

from broker.wire.people.ssh import SSHCertificateEntry


def omit_replaced_revocations(entries: Sequence[SSHCertificateEntry]) -> list[SSHCertificateEntry]:
    """Omit a revoked certificate whose key was certified again, as after a restore or a rejoin."""
    in_use = {(e.usage, e.label, e.fingerprint) for e in entries if e.state != "revoked"}
    return [
        entry
        for entry in entries
        if entry.state != "revoked" or (entry.usage, entry.label, entry.fingerprint) not in in_use
    ]
