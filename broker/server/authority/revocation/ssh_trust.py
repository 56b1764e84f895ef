"""Write SSH data into a trust bundle, and read it back.

Revocations travel in `other_revocations`, so nodes keep those that a later bundle drops and prove
them to the primary. Their forms are `ssh-USAGE-key:HASH`, `ssh-USAGE-cert:SERIAL@EXPIRY` and
`ssh-user-label:LABEL:LAST_SERIAL`. Each revoked member's key ID is on the host KRL as well,
and the serial range of each `person:LABEL:PERSON_ID:LAST_SERIAL` on the user KRL.
"""

import re
from collections.abc import Iterable

from msgspec.structs import replace

from broker.common.units import UnixSeconds
from broker.server.engine.node.logic.revocations import MEMBER_KIND
from broker.server.engine.node.state import NodeState
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki import ssh_identities
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.journal.records.ssh import SSHRevoked
from broker.wire.people.ssh import NAME_PATTERN
from broker.wire.people.ssh_formats import hash_ca_key
from broker.wire.people.ssh_trust import (
    RevokedSSHSerial,
    SSHAnchors,
    SSHRevocations,
    SSHTrust,
    SSHUsage,
)

_KEY = re.compile(r"[0-9a-f]{64}")
_CERTIFICATE = re.compile(r"([0-9a-f]{16})@([0-9]{1,12})")
_LABEL = re.compile(rf"({NAME_PATTERN}):([89a-f][0-9a-f]{{15}})")
_BLOCK = re.compile(rf"({NAME_PATTERN}):([0-9a-f]{{32}}|):([89a-f][0-9a-f]{{15}})")


def build_bundle_anchors(node: NodeState) -> SSHAnchors | None:
    """Return the SSH CA keys and permitted names for a trust bundle; None if SSH was never used."""
    if not (published := node.ledger.list_ssh_authorities()):
        return None
    mesh = node.require_active_primary_role()
    rollover = node.rollover()
    pins = (mesh.pin,) if rollover is None else (rollover.retiring_pin, rollover.pin)
    authorities = tuple(
        published[pin]
        for pin in pins
        if pin in published and (pin == mesh.pin or not has_ssh_ca_ended(node.ledger, pin))
    )
    return SSHAnchors(authorities, mesh.policy.names, mesh.policy.networks)


def is_ssh_ca_key_revoked(ledger: Ledger, pin: str, usage: SSHUsage) -> bool:
    ca = ledger.list_ssh_authorities().get(pin)
    if ca is None:
        return False
    return ledger.is_ssh_key_revoked(
        usage, hash_ca_key(ca.host_ca if usage == "host" else ca.user_ca)
    )


def has_ssh_ca_ended(ledger: Ledger, pin: str) -> bool:
    """Return whether hosts need no longer trust either SSH key of a replaced CA."""
    return ledger.is_ssh_authority_retired(pin) or is_ssh_ca_key_revoked(ledger, pin, "host")


def list_revoked_key_ids(usage: SSHUsage, ledger: Ledger, limit: int) -> list[str]:
    """Return revoked CA keys and then the oldest others, so that a full list readmits nobody."""
    authorities = ledger.list_ssh_authorities().values()
    ca_keys = {hash_ca_key(key) for ca in authorities for key in (ca.host_ca, ca.user_ca)}
    keys = ledger.list_ssh_revocations(usage, 0).keys
    return sorted(keys, key=lambda key: key not in ca_keys)[:limit]


def list_revoked_label_ids(ledger: Ledger, limit: int) -> list[str]:
    """Return `label:last_serial` for the oldest `limit` revocations of labels."""
    return [f"{row.label}:{row.last_serial}" for row in ledger.list_ssh_label_revocations()[:limit]]


def parse_label_id(identifier: str) -> tuple[str, str] | None:
    match = _LABEL.fullmatch(identifier)
    return None if match is None else (match[1], match[2])


def list_block_ids(ledger: Ledger, limit: int) -> list[str]:
    """Return `label:person_id:last_serial` for the newest `limit` blocks, even lifted ones."""
    rows = ledger.list_newest_login_blocks(limit)
    return [f"{row.label}:{row.person_id}:{row.last_serial}" for row in rows]


def parse_block_id(identifier: str) -> tuple[str, str, str] | None:
    match = _BLOCK.fullmatch(identifier)
    return None if match is None else (match[1], match[2], match[3])


def list_revoked_certificate_ids(usage: SSHUsage, ledger: Ledger, limit: int) -> list[str]:
    """Return `serial@expiry` for the `limit` revoked SSH certificates that expire last."""
    serials = sorted(ledger.list_ssh_revocations(usage, 0).serials, key=lambda s: -s.not_after)
    return [f"{entry.serial}@{entry.not_after}" for entry in serials[:limit]]


def build_missing_revocation(
    usage: SSHUsage, ledger: Ledger, identifier: str, reason: str
) -> SSHRevoked | None:
    """Return the record that repeats a lost SSH revocation, or None if the ledger has it."""
    parsed = _parse_ssh_revocation_ids([identifier])
    if all(ledger.is_ssh_key_revoked(usage, key) for key in parsed.keys) and all(
        ledger.is_ssh_serial_listed(usage, entry.serial) for entry in parsed.serials
    ):
        return None
    return SSHRevoked(usage, "", reason, parsed.keys, parsed.serials)


def get_keys_and_revocations(node: NodeState, bundle: TrustBundleContents | None) -> SSHTrust:
    """Return a trust bundle's SSH CA keys and revocations, plus remembered ones that it omits."""
    keys = (*node.mesh_view.revocations.omitted, *(bundle.other_revocations if bundle else ()))

    def list_ids(prefix: str) -> list[str]:
        return [key.partition(":")[2] for key in keys if key.startswith(prefix)]

    members = {*list_ids(f"{MEMBER_KIND}:"), *(bundle.revoked_members if bundle else ())}
    hosts = replace(
        _parse_ssh_revocation_ids(list_ids("ssh-host-")),
        key_ids=tuple(map(ssh_identities.make_host_key_id, sorted(members))),
    )
    labels = dict(sorted(filter(None, map(parse_label_id, list_ids("ssh-user-label:")))))
    blocks = [block[2] for block in filter(None, map(parse_block_id, list_ids("person:")))]
    users = replace(
        _parse_ssh_revocation_ids(list_ids("ssh-user-")),
        key_ids=tuple(labels),
        ranges=tuple(map(ssh_identities.get_revoked_range, (*labels.values(), *blocks))),
    )
    return SSHTrust(bundle.ssh if bundle and bundle.ssh else SSHAnchors(), hosts, users)


def _parse_ssh_revocation_ids(identifiers: Iterable[str]) -> SSHRevocations:
    ids = sorted(set(identifiers))
    matches = filter(None, map(_CERTIFICATE.fullmatch, ids))
    serials = (RevokedSSHSerial(match[1], UnixSeconds(int(match[2]))) for match in matches)
    return SSHRevocations(tuple(filter(_KEY.fullmatch, ids)), tuple(serials))
