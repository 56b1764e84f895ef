"""Write SSH data into a trust bundle, and read it back.

Revocations travel in `other_revocations`, so nodes keep those that a later bundle drops and prove
them to the primary. Their forms are `ssh-USAGE-key:HASH` and `ssh-USAGE-cert:SERIAL@EXPIRY`.
"""

import re
from collections.abc import Iterable

from broker.ledger.ledger import Ledger
from broker.node.state import NodeState
from broker.units import UnixSeconds
from broker.wire.facts_ssh import SSHRevoked
from broker.wire.roster import TrustBundleContents
from broker.wire.ssh_trust import RevokedSSHSerial, SSHAnchors, SSHRevocations, SSHTrust, SSHUsage

_KEY = re.compile(r"[0-9a-f]{64}")
_CERTIFICATE = re.compile(r"([0-9a-f]{16})@([0-9]{1,12})")


def build_ssh_trust_anchors_for_bundle(node: NodeState) -> SSHAnchors | None:
    """Return the SSH CA keys and permitted names for a trust bundle; None if SSH was never used."""
    if not (published := node.ledger.list_ssh_authorities()):
        return None
    mesh, rollover = node.require_active_primary_role(), node.rollover()
    pins = (mesh.pin,) if rollover is None else (rollover.retiring_pin, rollover.pin)
    authorities = tuple(published[pin] for pin in pins if pin in published)
    return SSHAnchors(authorities, mesh.policy.names, mesh.policy.networks)


def list_revoked_key_ids(usage: SSHUsage, ledger: Ledger, limit: int) -> list[str]:
    return list(ledger.list_ssh_revocations(usage, 0).keys[::-1][:limit])


def list_revoked_certificate_ids(usage: SSHUsage, ledger: Ledger, limit: int) -> list[str]:
    """Return `serial@expiry` for the `limit` revoked SSH certificates that expire last."""
    serials = sorted(ledger.list_ssh_revocations(usage, 0).serials, key=lambda s: -s.not_after)
    return [f"{entry.serial}@{entry.not_after}" for entry in serials[:limit]]


def build_ssh_revocation_record_if_missing(
    usage: SSHUsage, ledger: Ledger, identifier: str, reason: str
) -> SSHRevoked | None:
    """Return the record that repeats a lost SSH revocation, or None if the ledger has it."""
    parsed, listed = _parse_ssh_revocation_ids([identifier]), ledger.list_ssh_revocations(usage, 0)
    if set(parsed.keys) <= set(listed.keys) and set(parsed.serials) <= set(listed.serials):
        return None
    return SSHRevoked(usage, "", reason, parsed.keys, parsed.serials)


def get_ssh_ca_keys_and_revocations(
    node: NodeState, bundle: TrustBundleContents | None
) -> SSHTrust:
    """Return a trust bundle's SSH CA keys and revocations, plus remembered ones that it omits."""
    keys = (*node.mesh_view.revocations.omitted, *(bundle.other_revocations if bundle else ()))
    hosts, users = (
        _parse_ssh_revocation_ids(
            key.partition(":")[2] for key in keys if key.startswith(f"ssh-{usage}-")
        )
        for usage in ("host", "user")
    )
    return SSHTrust(bundle.ssh if bundle and bundle.ssh else SSHAnchors(), hosts, users)


def _parse_ssh_revocation_ids(identifiers: Iterable[str]) -> SSHRevocations:
    ids = sorted(set(identifiers))
    matches = filter(None, map(_CERTIFICATE.fullmatch, ids))
    serials = (RevokedSSHSerial(match[1], UnixSeconds(int(match[2]))) for match in matches)
    return SSHRevocations(tuple(filter(_KEY.fullmatch, ids)), tuple(serials))
