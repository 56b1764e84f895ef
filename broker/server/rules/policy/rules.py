"""The policy engine: validate policies and decide which names may be certified.

Issuance and renewal use the same checks, regardless of the caller or endpoint.
`rules.policy.names` provides the underlying name and network matching.

Invariants: a policy never permits more than the issuing certificate does, or clients would reject
the mesh's certificates. A wildcard covers one label and is never allowed directly under the mesh's
own domain, so that no member can impersonate another.
"""

import ipaddress
import re
from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import asdict, replace

from broker.common import public_ranges, sentences
from broker.common.certfiles.root_limits import PRIVATE_DOMAINS, PRIVATE_NETWORKS
from broker.common.display.example_domain import choose_example_domain
from broker.common.duration import format_duration_floor
from broker.common.errors import (
    CSRRejectedError,
    MeshError,
    NameNotAllowedError,
    PolicyRefusedError,
)
from broker.common.sentences import Command, Sentence, Wording
from broker.common.text import abbreviate_list
from broker.common.units import UnixSeconds
from broker.server.rules.policy import ca_outage_budget
from broker.server.rules.policy.names import (
    MDNS_DOMAIN,
    build_host_san_list,
    canonicalize_ip_address,
    filter_addresses_in_networks,
    is_permitted_san,
    make_tls_server_name,
    validate_host_name_syntax,
)
from broker.wire import hostname
from broker.wire.authority.policy import PATTERNS_MAX, Policy, PolicyPatch, normalize_crl_url
from broker.wire.authority.profiles import INITIAL_GRACE_S, PROFILES
from broker.wire.hosts.approval import WITHIN_POLICY_NOTE
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning
from broker.wire.reasons import Reason

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

NAMES_LISTED_MAX = 8
DOMAINS_LENGTH_MAX = 2048
"""The name constraints are sent in every TLS handshake, also to devices with little memory."""
NOTE_LENGTH_MAX = 1024
"""The length limit of `Text`; a longer note would invalidate its journal row."""
REISSUE_REMEDY = Sentence(
    t"see {Command('certmesh ca policy show')}; to permit it, run "
    t"{Command('certmesh ca reissue', on='the CA')}"
)
WILDCARD_PREFIX = "*."


def describe_approver_warnings(policy: Policy, source: str, sans: Iterable[str]) -> str:
    """Summarize the policy's concerns about an enrollment request, for the approver.

    `source` is the client address seen by the gateway, and `sans` are the certificate's names.
    """
    remarks = []
    if not filter_addresses_in_networks([source], policy.networks):
        remarks.append(
            f"the source address {source[:64]} is outside the policy's networks, so it is not in "
            "the certificate"
        )
    names = tuple(sans)
    disallowed = [san for san in names if not _is_san_allowed(policy, "", san)]
    if disallowed:
        remarks.append("not allowed by the policy: " + _format_names(disallowed))
    wildcards = [san for san in names if san.startswith(WILDCARD_PREFIX)]
    if wildcards:
        remarks.append(
            "a wildcard covers every host directly under "
            + _format_names([s[2:] for s in wildcards])
        )
    note = "; ".join(remarks) or WITHIN_POLICY_NOTE
    return note[:NOTE_LENGTH_MAX]


def find_disallowed_sans(policy: Policy, domain: str, sans: Iterable[str]) -> tuple[str, ...]:
    """Return the SANs that `policy` does not allow.

    `domain` is the mesh's own domain, for which wildcards are never allowed.
    """
    return tuple(san for san in sans if not _is_san_allowed(policy, domain, san))


def require_sans_allowed(
    policy: Policy, domain: str, sans: Iterable[str], *, remedy: Wording = REISSUE_REMEDY
) -> None:
    """Reject SANs that `policy` does not allow, or more than fit in one certificate.

    The hint suggests `remedy`, followed by the options that would permit the names.

    Raises:
        NameNotAllowedError: There are too many SANs, or some are not allowed; the detail lists
            them.
    """
    names = tuple(sans)
    if len(names) > hostname.SANS_MAX:  # it could never be renewed
        raise NameNotAllowedError(
            f"{len(names)} names are too many for one certificate; the maximum "
            f"is {hostname.SANS_MAX}",
            hint="use a wildcard, if the policy allows it",
        )
    disallowed = find_disallowed_sans(policy, domain, names)
    if not disallowed:
        return
    invalid = [san for san in disallowed if not _is_valid_san(san.removeprefix(WILDCARD_PREFIX))]
    if invalid:
        raise NameNotAllowedError(
            f"not a valid host name or IP address: {_format_names(invalid)}"
            f"{_describe_forbidden_character(invalid[0])}",
            hint=f"use a value such as nas.{get_example_domain(policy, domain)} or 192.168.1.20",
            names=invalid,
        )
    raise NameNotAllowedError(
        f"not allowed by this mesh's policy: {_format_names(disallowed)}",
        hint=_advise_on_disallowed_sans(policy, domain, disallowed, remedy),
        reason=Reason.NAME_OUTSIDE_POLICY,
        names=disallowed,
    )


def get_example_domain(policy: Policy, mesh_domain: str) -> str:
    return choose_example_domain(policy.host_domain, policy.names, mesh_domain)


def _describe_forbidden_character(san: str) -> str:
    letters = san.removeprefix(WILDCARD_PREFIX).lower().replace(".", "")
    forbidden = next(filter(hostname.is_char_forbidden_in_dns_label, letters), "")
    return f" (a host name cannot contain {forbidden!r})" if forbidden else ""


def _advise_on_disallowed_sans(
    policy: Policy, domain: str, sans: Sequence[str], remedy: Wording
) -> Wording:
    """Return how to get valid names that the policy does not allow."""
    advice: list[Wording] = []
    domains = []
    networks = []
    for san in sans[:NAMES_LISTED_MAX]:
        base = san.removeprefix(WILDCARD_PREFIX)
        if base != san and (not policy.wildcards or base == domain or not _is_dotted_name(base)):
            advice.append(Sentence(t"wildcards {_describe_wildcard_rule(policy, domain)}"))
        if is_permitted_san(base, names=policy.names, networks=policy.networks):
            continue
        if _is_dotted_name(base):
            domains.append(base)
        elif base == san and hostname.is_dns_name(san):
            advice.append(
                f"a name needs a domain, such as {san}.{get_example_domain(policy, domain)}"
            )
        elif base == san:
            networks.append(_suggest_network_to_allow(san))
    if domains or networks:
        options = format_domain_and_network_options(_suggest_domains(domains), networks)
        advice.append(Sentence(t"{remedy} {options}"))
    return sentences.join("; ", dict.fromkeys(advice)).cut(NOTE_LENGTH_MAX)


def _is_dotted_name(text: str) -> bool:
    return "." in text and hostname.is_dns_name(text)


def _suggest_domains(names: Sequence[str]) -> Iterator[str]:
    """Yield the private domain that each name is in, or else its parent.

    A public domain can take a new root, which should cover the name's siblings too. A parent that
    belongs to strangers, as `com` and `duckdns.org` do, gives way to the name itself.
    """
    parents = [name.partition(".")[2] for name in names]
    suffixes = public_ranges.find_public_suffixes(parents)
    for name, parent in zip(names, parents, strict=True):
        private = (domain for domain in PRIVATE_DOMAINS if name.endswith(f".{domain}"))
        yield next(private, name if parent in suffixes else parent)


def _suggest_network_to_allow(address: str) -> str:
    private = (net for net in PRIVATE_NETWORKS if filter_addresses_in_networks([address], [net]))
    single = ipaddress.ip_address(address.partition("%")[0])
    is_in_subnet = isinstance(single, ipaddress.IPv6Address) and single.is_global
    public = ipaddress.ip_network((single, 64), strict=False) if is_in_subnet else single
    return next(private, str(public))


def format_domain_and_network_options(names: Iterable[str], networks: Iterable[str]) -> str:
    """Return the `--domain` and `--network` options for validated domains and networks."""
    options = [f"--domain {name.removeprefix(WILDCARD_PREFIX)}" for name in names]
    options += [f"--network {network}" for network in networks]
    return " ".join(list(dict.fromkeys(options))[:NAMES_LISTED_MAX])


def _is_valid_san(san: str) -> bool:
    """Return whether `san` is a syntactically valid DNS name or IP address."""
    return hostname.is_dns_name(san) or bool(
        filter_addresses_in_networks((san,), ("0.0.0.0/0", "::/0"))
    )


def build_policy_allowed_host_sans(
    policy: Policy,
    host: str,
    domain: str,
    addresses: Iterable[str],
    extra: Iterable[str] = (),
) -> tuple[str, ...]:
    """Return a host's SANs: its names, its addresses within the policy's networks, and `extra`.

    Automatically added SANs (the mDNS name and the addresses) are dropped if the policy forbids
    them or the certificate is full. The server name and `extra` are always kept, so that
    `require_sans_allowed` can reject them.
    """
    required = {make_tls_server_name(host, domain), *map(canonicalize_ip_address, extra)}
    sans = build_host_san_list(
        host, domain, filter_addresses_in_networks(addresses, policy.networks), extra
    )
    mdns = f"{host}.{MDNS_DOMAIN}"
    automatic = [
        san
        for san in sans
        if san not in required
        and (san != mdns or is_permitted_san(san, names=policy.names, networks=()))
    ]
    included = required | set(automatic[: max(0, hostname.SANS_MAX - len(required))])
    return tuple(san for san in sans if san in included)


def compute_leaf_not_after(policy: Policy, now: UnixSeconds, issuing_not_after: int) -> UnixSeconds:
    """Return notAfter for a leaf issued now, capped at the issuing certificate's expiry.

    Raises:
        CSRRejectedError: The issuing certificate has expired.
    """
    require_unexpired_issuer(issuing_not_after, now)
    return UnixSeconds(min(now + policy.leaf_lifetime_s, issuing_not_after))


def require_unexpired_issuer(not_after: int, now: UnixSeconds) -> None:
    """Raise `CSRRejectedError` if the issuing certificate has expired."""
    if not_after <= now:
        raise CSRRejectedError(
            "cannot issue certificates: this mesh's intermediate CA has expired",
            hint=Command("certmesh ca renew"),
        )


class IssuerPolicyLimits(msgspec.Struct, frozen=True):
    """The limits that the issuing certificate places on a policy.

    `names` are domains without a wildcard, `networks` are in CIDR form, and `not_after` is its
    expiry.
    """

    names: tuple[str, ...]
    networks: tuple[str, ...]
    not_after: int
    crl_url: str = ""


def list_changed_policy_fields(before: Policy, after: Policy) -> tuple[str, ...]:
    """Return the names of the fields that differ, in definition order."""
    old = asdict(before)
    new = asdict(after)
    return tuple(name for name in new if new[name] != old[name])


def apply_policy_patch(policy: Policy, patch: PolicyPatch) -> Policy:
    """Apply `patch` to a policy and return the result in canonical form.

    Setting a profile also applies that profile's defaults, unless the patch overrides them.

    Raises:
        PolicyRefusedError: A name or network is malformed, or the list of names is empty.
    """
    changes = {name: value for name, value in asdict(patch).items() if value is not None}
    if "profile" in changes:
        profile = PROFILES[changes["profile"]]
        changes = {
            "approval": profile.approval,
            "operator_required": profile.operator_required,
            "unattended": profile.unattended,
        } | changes
    if "names" in changes:
        changes["names"] = _canonicalize_domain_patterns(changes["names"])
    if "networks" in changes:
        changes["networks"] = _canonicalize_networks(changes["networks"])
    if "crl_url" in changes:
        changes["crl_url"] = normalize_crl_url(changes["crl_url"])
    if changes.get("host_domain"):
        changes["host_domain"] = normalize_host_domain(changes["host_domain"])
    return replace(policy, **changes)


def normalize_host_domain(text: str) -> str:
    """Return the domain without a leading `*.` or dot, or raise `PolicyRefusedError`."""
    return _canonicalize_domain_patterns([text])[0].removeprefix(WILDCARD_PREFIX)


def check_host_domain(policy: Policy, mesh_domain: str) -> None:
    """Raise `PolicyRefusedError` unless the policy allows the names under its host domain."""
    domain = policy.host_domain
    if domain in {mesh_domain, MDNS_DOMAIN}:
        raise PolicyRefusedError(
            f"{domain} cannot be the host domain, because hosts have a name under it anyway",
            hint="use the domain that your router or DNS server gives to hosts, such as lan",
        )
    allowed = (name.removeprefix(WILDCARD_PREFIX) for name in policy.names)
    if domain and not _is_within_permitted_domains(domain, allowed):
        raise PolicyRefusedError(
            f"the host domain {domain} is not among the policy's names",
            hint=t"to permit it: {Command(f'certmesh ca reissue --domain {domain}')}; to have no "
            t"host domain: {Command('certmesh ca policy set host_domain=-')}",
        )


def add_domains_and_networks(
    policy: Policy, domains: Sequence[str], networks: Sequence[str]
) -> Policy:
    """Add the domains and networks that the policy does not cover yet.

    Raises:
        PolicyRefusedError: One is malformed, or the policy would have too many.
    """
    requested = Policy(
        names=_canonicalize_domain_patterns(domains) if domains else (),
        networks=_canonicalize_networks(networks),
    )
    covered = tuple(name.removeprefix(WILDCARD_PREFIX) for name in policy.names)
    valid_networks = _canonicalize_networks(policy.networks)
    names, added = find_names_outside_constraints(
        requested, IssuerPolicyLimits(covered, valid_networks, 0)
    )
    widened = replace(policy, names=policy.names + names, networks=policy.networks + added)
    is_too_long = bool(names) and sum(map(len, widened.names)) > DOMAINS_LENGTH_MAX
    if is_too_long or max(len(widened.names), len(widened.networks)) > PATTERNS_MAX:
        raise PolicyRefusedError(
            f"a CA can permit at most {PATTERNS_MAX} networks and {PATTERNS_MAX} domains, with "
            f"{DOMAINS_LENGTH_MAX} characters in all",
            hint="use a parent domain or a larger network",
        )
    return widened


def find_names_outside_constraints(
    policy: Policy, bounds: IssuerPolicyLimits
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the policy's names and networks that a CA certificate does not permit."""
    names = (name for name in policy.names if not _is_within_permitted_domains(name, bounds.names))
    networks = (
        text for text in policy.networks if not _is_within_permitted_networks(text, bounds.networks)
    )
    return tuple(names), tuple(networks)


def check_within_constraints(policy: Policy, bounds: IssuerPolicyLimits) -> None:
    """Reject a policy that exceeds the issuing certificate's name constraints.

    Raises:
        PolicyRefusedError: The detail lists the offending names and networks.
    """
    names, networks = find_names_outside_constraints(policy, bounds)
    if names or networks:
        raise PolicyRefusedError(
            "not permitted by the intermediate CA's name constraints: "
            + _format_names(names + networks),
            hint="to permit it: "
            + Command(f"certmesh ca reissue {format_domain_and_network_options(names, networks)}"),
            names=names + networks,
        )


def list_risky_policy_warnings(
    policy: Policy, bounds: IssuerPolicyLimits, now: UnixSeconds
) -> tuple[Problem, ...]:
    """Return warnings for the operator about a policy that is valid but risky."""
    warnings = []
    names, networks = find_names_outside_constraints(policy, bounds)
    if names or networks:
        warnings.append(
            build_warning(
                ProblemCode.POLICY_NAMES_NOT_PERMITTED,
                t"the intermediate CA does not permit {_format_names(names + networks)}, which "
                t"the policy allows: {Command('certmesh ca reissue')}",
            )
        )
    if policy.crl_url != bounds.crl_url:
        warnings.append(
            build_warning(
                ProblemCode.POLICY_CRL_URL_MISSING,
                t"the intermediate CA does not have this crl_url, which matters to clients that "
                t"check the whole chain, such as Java: {Command('certmesh ca reissue')}",
            )
        )
    if advice := ca_outage_budget.suggest_settings(policy):
        warnings.append(build_warning(ProblemCode.OUTAGE_AT_RISK, advice))
    if now + policy.leaf_lifetime_s > bounds.not_after:
        left_s = max(0, bounds.not_after - now)
        warnings.append(
            build_warning(
                ProblemCode.CA_EXPIRING,
                t"the intermediate CA expires in {format_duration_floor(left_s)}, so new "
                t"certificates get less than leaf_lifetime "
                t"({format_duration_floor(policy.leaf_lifetime_s)}): "
                t"{Command('certmesh ca renew')}",
            )
        )
    if policy.expired_grace_s > max(policy.leaf_lifetime_s, INITIAL_GRACE_S[policy.profile]):
        warnings.append(
            build_warning(
                ProblemCode.POLICY_LONG_GRACE,
                t"expired_grace lets the key on a lost disk renew for "
                t"{format_duration_floor(policy.expired_grace_s)} after its certificate expires, "
                t"which is longer than the certificate's lifetime: revoke hosts that are gone "
                t"({Command('certmesh host revoke')})",
            )
        )
    return tuple(warnings)


def _is_san_allowed(policy: Policy, domain: str, san: str) -> bool:
    if not san.startswith(WILDCARD_PREFIX):
        return is_permitted_san(san, names=policy.names, networks=policy.networks)
    base = san.removeprefix(WILDCARD_PREFIX)
    # `*.x` matches any label under x, which in the mesh's own domain is every member.
    if not policy.wildcards or base == domain:
        return False
    return is_permitted_san(base, names=policy.names, networks=())


def _describe_wildcard_rule(policy: Policy, domain: str) -> Wording:
    if not policy.wildcards:
        return Sentence(t"are disabled ({Command('certmesh ca policy set wildcards=yes')})")
    return (
        f"match one label, need a domain with at least two labels, and are not allowed for {domain}"
    )


def _canonicalize_domain_patterns(names: Sequence[str]) -> tuple[str, ...]:
    if not names:
        raise PolicyRefusedError(
            "the policy must allow at least one domain",
            hint='specify a domain such as "*.home.arpa"',
        )
    canonical = []
    for name in names:
        base = (
            hostname.normalize_dns_name(name.strip())
            .removeprefix(WILDCARD_PREFIX)
            .removeprefix(".")
        )
        if base.rpartition(".")[2].isdigit():
            raise PolicyRefusedError(
                f"{name[:80]!r} is a number, not a domain",
                hint="list IP addresses under networks instead",
            )
        try:
            validate_host_name_syntax(base)
        except MeshError:
            raise PolicyRefusedError(
                f"{name[:80]!r} is not a valid domain{_describe_forbidden_character(base)}",
                hint="use a domain such as lan or home.example.com",
            ) from None
        canonical.append(f"{WILDCARD_PREFIX}{base}")
    return tuple(dict.fromkeys(canonical))


def _canonicalize_networks(networks: Sequence[str]) -> tuple[str, ...]:
    canonical = []
    for text in networks:
        try:
            # ipaddress accepts a zone ID after "%", which a name constraint cannot hold.
            canonical.append(str(ipaddress.ip_network(text.strip().replace("%", " "))))
        except ValueError:
            raise PolicyRefusedError(
                f"{text[:80]!r} is not a valid IP network", hint=_suggest_valid_cidr(text.strip())
            ) from None
    return tuple(dict.fromkeys(canonical))


def _suggest_valid_cidr(text: str) -> str:
    """Suggest the intended network; the usual mistake is that host bits are set."""
    try:
        return f"use {ipaddress.ip_network(text, strict=False)}"
    except ValueError:
        return 'use the form "192.168.0.0/16"'


def _is_within_permitted_domains(pattern: str, permitted: Iterable[str]) -> bool:
    base = pattern.removeprefix(WILDCARD_PREFIX)
    return any(base == name or base.endswith(f".{name}") for name in permitted)


def _is_within_permitted_networks(text: str, permitted: Iterable[str]) -> bool:
    inner = ipaddress.ip_network(text)
    return any(_is_subnet(inner, ipaddress.ip_network(outer)) for outer in permitted)


def _is_subnet(inner: Network, outer: Network) -> bool:
    if isinstance(inner, ipaddress.IPv4Network):
        return isinstance(outer, ipaddress.IPv4Network) and inner.subnet_of(outer)
    return isinstance(outer, ipaddress.IPv6Network) and inner.subnet_of(outer)


def _format_names(names: Sequence[str]) -> str:
    return abbreviate_list(map(repr, names), NAMES_LISTED_MAX)


ADDRESSES_MAX = 8


PORT_MAX = 65_535


ADDRESS_LENGTH_SHOWN = 64


_ZONE = re.compile(r"[A-Za-z0-9_.-]{1,15}")
"""An interface name or number: at most 15 characters (Linux IFNAMSIZ without the NUL)."""


def validate_endpoint(addresses: Iterable[str], *ports: int) -> tuple[str, ...]:
    """Validate an endpoint and return its first `ADDRESSES_MAX` addresses in canonical form.

    Port 0 means that the listener is disabled.

    Raises:
        NameNotAllowedError: An address is not an IP address or host name, or a port is out of
            range.
    """
    if not all(0 <= port <= PORT_MAX for port in ports):
        raise NameNotAllowedError(f"ports must be between 0 and {PORT_MAX}, got {ports}")
    return tuple(_validate_address(text) for text in tuple(addresses)[:ADDRESSES_MAX])


def _validate_address(text: str) -> str:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return validate_host_name_syntax(text)
    # ipaddress accepts any text as a zone ID, including newlines and escape sequences.
    zone = getattr(address, "scope_id", None)
    if zone is not None and not _ZONE.fullmatch(zone):
        raise NameNotAllowedError(
            f"{text[:ADDRESS_LENGTH_SHOWN]!r} is not a valid IP address",
            hint="remove the zone ID after the %, or use an interface name",
        )
    return str(address)
