"""Find who holds a DNS name or IP address, so that it is not issued to anyone else.

Grants, joins, renames, issuance and merges all ask here. Two names overlap if they are equal or if
one is a wildcard that covers the other. Overlapping names have one holder, with two exceptions: a
guest's wildcard may cover other guests' names, as a proxy needs, and an operator may give several
members the same extra name. A `--below` domain reserves nothing: each name in it belongs to the
guest that validated it, for as long as that guest has a certificate for it. `shared_names` says
which of the remaining conflicts a service may ignore.
"""

from collections.abc import Container, Iterable, Iterator
from typing import Literal

import msgspec

from broker.common.errors import NameNotAllowedError
from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.names import guest_text
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MeshRow
from broker.server.rules.policy.names import (
    MDNS_DOMAIN,
    make_host_domain_name,
    make_tls_server_name,
)
from broker.server.rules.policy.rules import WILDCARD_PREFIX
from broker.wire.cluster.mdns_name import INSTANCE_PREFIX, MESH_DIGITS, build_mdns_service_label

SHARED_CA_LABEL = "ca"


class NameClaim(msgspec.Struct, frozen=True):
    """A record that the CA, a member or a guest holds the DNS name or IP address `name`.

    `basis` is `reserved` for the CA's own names, `host` for a name derived from a member's host
    name, `san` for a member's extra name, and `granted` or `validated` for a guest's name.
    """

    basis: Literal["reserved", "host", "san", "granted", "validated"]
    holder_id: str
    label: str
    name: str

    @property
    def is_guest(self) -> bool:
        return self.basis in {"granted", "validated"}


def find_overlapping_name_claims(
    ledger: Ledger, mesh: MeshRow, name: str, now: int
) -> Iterator[NameClaim]:
    """Yield the holders of `name` or of a name that overlaps it through a wildcard.

    The CA comes first, then members, then guests.
    """
    yield from _find_reserved_names(ledger, mesh, name)
    wildcard = _get_covering_wildcard(name)
    hosts = {name, name.removesuffix(f".{mesh.domain}"), name.removesuffix(f".{MDNS_DOMAIN}")}
    hosts.add(name.partition(".")[0])  # under a host domain, even a former one
    # A wildcard needs a scan, but wildcards are rare.
    suffix = name[1:] if name == wildcard else ""
    for member in ledger.list_members_with_name(sorted(hosts), (name, wildcard), suffix):
        claims = list_member_name_claims(mesh, member.host, member.sans, member.member_id)
        if member.host == name:
            claims = [NameClaim("host", member.member_id, member.host, name)]
        yield from (claim for claim in claims if _names_overlap(claim.name, name))
    yield from _find_guest_names(ledger, name, now)


def is_held(
    ledger: Ledger, mesh: MeshRow, name: str, member_names: Container[str], now: int
) -> bool:
    """Return whether anyone holds a plain DNS name, given the SANs of all members."""
    return (
        name in member_names
        or _get_covering_wildcard(name) in member_names
        or any(_find_reserved_names(ledger, mesh, name))
        or any(_find_guest_names(ledger, name, now))
    )


def _find_guest_names(ledger: Ledger, name: str, now: int) -> Iterator[NameClaim]:
    wildcard = _get_covering_wildcard(name)
    for is_granted, guest_id, label, held in ledger.list_possibly_overlapping_guest_names(
        name, wildcard, now
    ):
        if _names_overlap(held, name):
            yield NameClaim("granted" if is_granted else "validated", guest_id, label, held)


def find_conflicting_name_claims(
    ledger: Ledger, mesh: MeshRow, claim: NameClaim, now: int
) -> Iterator[NameClaim]:
    """Yield the other holders whose names prevent `claim.name` from going to its claimant."""
    for other in find_overlapping_name_claims(ledger, mesh, claim.name, now):
        if other.basis == "reserved":
            conflicts = claim.is_guest or other.label not in {claim.label, SHARED_CA_LABEL}
        elif claim.is_guest and other.is_guest:
            conflicts = other.holder_id != claim.holder_id and other.name == claim.name
        elif claim.is_guest or other.is_guest:
            conflicts = True
        else:
            # A host that joins again takes over the names of the member that it replaces.
            conflicts = other.label != claim.label and "host" in {claim.basis, other.basis}
        if conflicts:
            yield other


def list_member_name_claims(
    mesh: MeshRow, host: str, sans: Iterable[str], member_id: str = ""
) -> list[NameClaim]:
    """Return a `NameClaim` for each SAN of a member and each name derived from its host name."""
    derived = list_names_derived_from_host(mesh, host)
    # The name under the host domain is reserved only once the member has it.
    own = {*derived, make_host_domain_name(host, mesh.policy.host_domain)}
    return [
        NameClaim("host" if name in own else "san", member_id, host, name)
        for name in dict.fromkeys((*sans, *derived))
    ]


def require_member_names_unused(
    ledger: Ledger, mesh: MeshRow, host: str, sans: Iterable[str], *, now: int, before: str = ""
) -> None:
    """Raise `NameNotAllowedError` if another holder has a member's host name or one of `sans`.

    `before` is the member's current name, if it is being renamed.
    """
    if (guest := ledger.find_active_guest_by_label(host)) is not None:
        raise NameNotAllowedError(
            f"{host!r} belongs to the {guest_text.describe(ledger, guest)}",
            hint=t"to free the name: {guest_text.format_command(ledger, guest, 'revoke')}",
        )
    for claim in list_member_name_claims(mesh, host, sans):
        for other in find_conflicting_name_claims(ledger, mesh, claim, now):
            if is_shared_with_own_service(ledger, before or host, other):
                continue
            if other.is_guest or other.label != before:
                raise build_name_taken_error(ledger, claim.name, other)


def is_shared_with_own_service(ledger: Ledger, host: str, claim: NameClaim) -> bool:
    """Return whether a member has this name already, so that it keeps it when it joins again."""
    member = ledger.member_by_host(host)
    guest = ledger.get_guest(claim.holder_id)
    if member is None or guest is None or guest.host_id != member.member_id:
        return False
    return claim.name in (*member.sans, *member.endpoint.addresses, f"{host}.{MDNS_DOMAIN}")


def build_name_taken_error(ledger: Ledger, name: str, other: NameClaim) -> NameNotAllowedError:
    """Return the error for a request for `name`, which conflicts with the claim `other`."""
    subject = repr(name) if other.name == name else f"{name!r} overlaps {other.name!r}, which"
    held = f"'{other.name}'" if "*" in other.name else other.name
    match other.basis:
        case "reserved":
            detail = f"{subject} is reserved for the CA"
            hint: Wording = "choose another name"
        case "host":
            detail = f"{subject} belongs to the host {other.label}"
            hint = "choose another name; a certificate for this one could impersonate that host"
        case "san":
            detail = f"{subject} belongs to the host {other.label}"
            hint = Sentence(
                t"to free the name: {Command(f'certmesh host names {other.label} --remove {held}')}"
            )
        case "granted":
            guest = ledger.get_guest(other.holder_id)
            assert guest is not None
            detail = f"{subject} belongs to the {guest_text.describe(ledger, guest)}"
            remove = guest_text.format_command(ledger, guest, "remove", other.name)
            revoke = guest_text.format_command(ledger, guest, "revoke")
            hint = Sentence(t"to free the name: {remove}, or {revoke}")
        case _:
            detail = (
                f"the device {other.label} has validated {other.name!r} and holds a certificate "
                "for it"
            )
            hint = Sentence(
                t"to free the name, find its certificates with "
                t"{Command(f'certmesh device show {other.label}')}, and revoke each: "
                t"{Command('certmesh cert revoke SERIAL')}"
            )
    return NameNotAllowedError(detail, hint=hint, names=sorted({name, other.name}))


def list_names_derived_from_host(mesh: MeshRow, host: str) -> tuple[str, str]:
    return make_tls_server_name(host, mesh.domain), f"{host}.{MDNS_DOMAIN}"


def _names_overlap(one: str, other: str) -> bool:
    return one in {other, _get_covering_wildcard(other)} or other == _get_covering_wildcard(one)


def _get_covering_wildcard(name: str) -> str:
    return WILDCARD_PREFIX + name.partition(".")[2]


def _find_reserved_names(ledger: Ledger, mesh: MeshRow, name: str) -> Iterator[NameClaim]:
    """Yield the name shared by all key holders, and the mDNS names of possible primaries."""
    shared = make_tls_server_name(SHARED_CA_LABEL, mesh.domain)
    if _names_overlap(shared, name):
        yield NameClaim("reserved", "", SHARED_CA_LABEL, shared)
    if not name.startswith(INSTANCE_PREFIX) or not name.endswith(f".{MDNS_DOMAIN}"):
        return
    for holder in ledger.list_ca_key_holders():
        if name == f"{build_mdns_service_label(holder.host, mesh.mesh_id)}.{MDNS_DOMAIN}":
            yield NameClaim("reserved", "", holder.host, name)
            return
    # Any member can become a key holder later.
    if name.endswith(f"-{mesh.mesh_id[:MESH_DIGITS]}.{MDNS_DOMAIN}"):
        yield NameClaim("reserved", "", "a future primary", name)
