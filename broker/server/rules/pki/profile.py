"""Leaf certificate profiles and the lint that runs before every signature.

The lint is the final check on names. It uses only the profile and the issuing certificate's
constraints, so a leaf that clients would reject for its name constraints is never signed,
regardless of the policy code. All violations are reported together.

See RFC 5280 4.2.1.6 and 4.2.1.10, and RFC 1123 2.1 for host names.
"""

import functools
import ipaddress
import re
from collections.abc import Iterator, Sequence

import msgspec
from cryptography import x509

from broker.common.certfiles.x509_fields import PARSE_ERRORS
from broker.common.errors import CSRRejectedError, NameNotAllowedError
from broker.common.sentences import Command, Sentence
from broker.wire.certificates.guests import GuestUse
from broker.wire.hostname import COMMON_NAME_LENGTH_MAX, SANS_MAX, is_dns_name

SERIAL_LIMIT = 2**128
MESH_ID_LENGTH_MAX = 48
MEMBER_ID_LENGTH_MAX = 64

_HEX = re.compile(r"[0-9a-f]+")

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class LeafProfile(msgspec.Struct, frozen=True):
    """The content of a member certificate, except its public key.

    Attributes:
        serial: A random serial number of up to 128 bits.
        host: The member's name, used as the CN if it fits.
        sans: The DNS names and IP addresses allowed by the policy.
        not_after: The last second of validity, inclusive.
        mesh_id: Hex; part of the subject.
        member_id: Hex; part of the subject.
        wildcards: Whether wildcard SANs are allowed.
        crl_url: The base URL of the CRL distribution point; empty for none.
    """

    serial: int
    host: str
    sans: tuple[str, ...]
    not_before: int
    not_after: int
    mesh_id: str
    member_id: str
    wildcards: bool = False
    crl_url: str = ""


class GuestProfile(msgspec.Struct, frozen=True):
    """The content of a guest certificate, except its public key.

    Attributes:
        serial: A random serial number of up to 128 bits.
        common_name: The CN, for devices that ignore SANs; empty to omit it.
        sans: The DNS names and IP addresses granted to the guest.
        not_after: The last second of validity, inclusive.
        mesh_id: Hex; part of the subject.
        guest_id: Hex; part of the subject.
        use: The certificate's only extended key usage: server or client.
        wildcards: Whether wildcard SANs are allowed.
        crl_url: The base URL of the CRL distribution point; empty for none.
    """

    serial: int
    common_name: str
    sans: tuple[str, ...]
    not_before: int
    not_after: int
    mesh_id: str
    guest_id: str
    use: GuestUse
    wildcards: bool = False
    crl_url: str = ""


Profile = LeafProfile | GuestProfile
"""The profile of any leaf certificate that the issuing CA signs."""


class IssuerConstraints(msgspec.Struct, frozen=True):
    """The issuing certificate's validity period and permitted names and networks."""

    not_after: int
    names: tuple[str, ...]
    networks: tuple[Network, ...]
    not_before: int = 0


def read_issuer_constraints(issuing: x509.Certificate) -> IssuerConstraints:
    """Return the constraints that the issuing certificate imposes on its leaves.

    Raises:
        ValueError: It has no name constraints, so it is not a mesh's issuing CA.
    """
    try:
        constraints = issuing.extensions.get_extension_for_class(x509.NameConstraints).value
    except PARSE_ERRORS:
        raise ValueError("it has no name constraints") from None
    permitted = constraints.permitted_subtrees or []
    return IssuerConstraints(
        not_after=int(issuing.not_valid_after_utc.timestamp()),
        names=tuple(name.value for name in permitted if isinstance(name, x509.DNSName)),
        networks=tuple(
            name.value
            for name in permitted
            if isinstance(name, x509.IPAddress)
            and isinstance(name.value, ipaddress.IPv4Network | ipaddress.IPv6Network)
        ),
        not_before=int(issuing.not_valid_before_utc.timestamp()),
    )


def lint_member_certificate(leaf: LeafProfile, constraints: IssuerConstraints) -> None:
    """Validate a member certificate's profile against the issuing CA's constraints.

    Raises:
        NameNotAllowedError: A name is malformed or not permitted. The detail lists every violation.
        CSRRejectedError: The names are valid, but another field is not.
    """
    name_problems = [
        *_find_host_name_problems(leaf, constraints),
        *_find_san_list_problems(leaf, constraints),
    ]
    _raise_if_problems(
        name_problems,
        [
            *_find_validity_period_problems(leaf, constraints),
            *_find_serial_and_id_problems(leaf, leaf.member_id),
        ],
        is_outside=bool(name_problems)
        and _has_name_outside((leaf.host, *leaf.sans), leaf, constraints),
    )


def lint_guest_certificate_profile(guest: GuestProfile, constraints: IssuerConstraints) -> None:
    """Validate a guest certificate's profile.

    Raises the same errors as `lint_member_certificate`.
    """
    other_problems = [
        *_find_validity_period_problems(guest, constraints),
        *_find_serial_and_id_problems(guest, guest.guest_id),
    ]
    if len(guest.common_name) > COMMON_NAME_LENGTH_MAX:
        other_problems.append(f"the common name is longer than {COMMON_NAME_LENGTH_MAX} characters")
    name_problems = [*_find_san_list_problems(guest, constraints)]
    _raise_if_problems(
        name_problems,
        other_problems,
        is_outside=bool(name_problems) and _has_name_outside(guest.sans, guest, constraints),
    )


def _has_name_outside(names: Sequence[str], leaf: Profile, constraints: IssuerConstraints) -> bool:
    """Return whether a well-formed name is outside the issuer's name constraints."""
    for name in (_strip_wildcard(name, leaf) for name in names[: SANS_MAX + 1]):
        if (address := parse_ip_san(name)) is not None:
            if not any(address in network for network in constraints.networks):
                return True
        elif (
            "." in name and is_dns_name(name) and not _is_name_within_constraints(constraints, name)
        ):
            return True
    return False


def _raise_if_problems(
    name_problems: list[str], other_problems: list[str], *, is_outside: bool
) -> None:
    problems = [*name_problems, *other_problems]
    if name_problems:
        # A merge or restore can leave the policy wider than the issuing certificate.
        hint = (
            Sentence(t"if the policy allows it, run {Command('certmesh ca reissue', on='the CA')}")
            if is_outside
            else ""
        )
        raise NameNotAllowedError("; ".join(problems), hint=hint)
    if problems:
        raise CSRRejectedError("; ".join(problems))


@functools.lru_cache(maxsize=64)  # one certificate's checks parse each of its names several times
def parse_ip_san(san: str) -> Address | None:
    """Parse a SAN as an IP address; return None if it is not one."""
    # Fast path: most SANs are DNS names, and each failed parse raises an exception.
    if not san[-1:].isdigit() and ":" not in san:
        return None
    try:
        address = ipaddress.ip_address(san)
    except ValueError:
        return None
    # A zone ID ("fe80::1%eth0") is local to one machine and cannot be encoded in a certificate.
    return None if "%" in san else address


def _find_host_name_problems(leaf: LeafProfile, constraints: IssuerConstraints) -> Iterator[str]:
    if not is_dns_name(leaf.host):
        yield f"host {_quote_untrusted(leaf.host)} is not a valid host name"
    elif "." in leaf.host and not _is_name_within_constraints(constraints, leaf.host):
        yield f"host {leaf.host} is outside the domains of this mesh"
    elif "." in leaf.host and leaf.host not in leaf.sans:
        yield f"host {leaf.host} is not among its subject alternative names"


def _find_san_list_problems(leaf: Profile, constraints: IssuerConstraints) -> Iterator[str]:
    if not leaf.sans:
        yield "at least one subject alternative name is required"
    if len(leaf.sans) > SANS_MAX:
        yield f"{len(leaf.sans)} subject alternative names exceed the maximum of {SANS_MAX}"
    if len(set(leaf.sans)) != len(leaf.sans):
        yield "the subject alternative names contain a duplicate"
    for san in leaf.sans[:SANS_MAX]:
        problem = _describe_san_problem(_strip_wildcard(san, leaf), constraints)
        if problem:
            yield problem


def _strip_wildcard(san: str, leaf: Profile) -> str:
    """Return the name to validate: `x` for `*.x` if wildcards are allowed (RFC 6125 6.4.3).

    A wildcard that is not followed by a domain name is returned unchanged, so it fails validation.
    """
    base = san.removeprefix("*.")
    return base if leaf.wildcards and parse_ip_san(base) is None else san


def _describe_san_problem(san: str, constraints: IssuerConstraints) -> str:
    address = parse_ip_san(san)
    if address is not None:
        permitted = any(address in network for network in constraints.networks)
        return "" if permitted else f"address {address} is outside the networks of this mesh"
    if "*" in san:
        return f"{_quote_untrusted(san)} is a wildcard, which is not allowed here"
    if not is_dns_name(san):
        return f"{_quote_untrusted(san)} is neither a DNS name nor an IP address"
    if "." not in san:
        return f"{san} has a single label; a DNS name in a certificate needs a domain"
    return (
        ""
        if _is_name_within_constraints(constraints, san)
        else f"{san} is outside the domains of this mesh"
    )


def _is_name_within_constraints(constraints: IssuerConstraints, name: str) -> bool:
    return any(name == base or name.endswith(f".{base}") for base in constraints.names)


def _find_validity_period_problems(leaf: Profile, constraints: IssuerConstraints) -> Iterator[str]:
    if leaf.not_before >= leaf.not_after:
        yield "the certificate would expire before it becomes valid"
    if leaf.not_after > constraints.not_after:
        yield "the certificate would expire after the issuing CA"


def _find_serial_and_id_problems(leaf: Profile, holder_id: str) -> Iterator[str]:
    if not 0 < leaf.serial < SERIAL_LIMIT:
        yield "the serial number must be positive and at most 128 bits long"
    if len(leaf.mesh_id) > MESH_ID_LENGTH_MAX or not _HEX.fullmatch(leaf.mesh_id):
        yield "the mesh ID is not hexadecimal"
    if len(holder_id) > MEMBER_ID_LENGTH_MAX or not _HEX.fullmatch(holder_id):
        yield "the member or guest ID is not hexadecimal"


def _quote_untrusted(text: str) -> str:
    """Truncate and escape untrusted text for a one-line message."""
    return ascii(text[:80])
