"""The mesh policy: permitted names and networks, lifetimes, and approval rules.

The settings file is read only at init. After that the policy is stored in the journal, is the same
on every key holder, and is changed with `certmesh ca policy set`.
"""

import ipaddress
import re
from typing import Annotated, Literal

from msgspec import Meta

from broker.common.errors import PolicyRefusedError
from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply, with_schema_name
from broker.wire.hostname import is_dns_name
from broker.wire.ids import Count, Hex, Host, Term, Text
from broker.wire.monitoring.problems import Problem

SCAN_TIMEOUT_MS = 30_000
"""Checking 100,000 members takes seconds, since the scan yields to other requests."""
Profile = Literal["just-me", "my-team", "my-organization"]
PATTERNS_MAX = 64
Patterns = Annotated[tuple[Text, ...], Meta(max_length=PATTERNS_MAX)]
Fraction = Annotated[float, Meta(gt=0.0, lt=1.0)]
LifetimeS = Annotated[int, Meta(ge=1, le=366 * 86_400)]
GRACE_S_MAX = 366 * 86_400
GraceS = Annotated[int, Meta(ge=0, le=GRACE_S_MAX)]

CRL_URL_LENGTH_MAX = 200
PORT_MAX = 65_535
_CRL_URL = re.compile(
    r"http://(?P<host>[A-Za-z0-9.-]+|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]+))?(?:/[A-Za-z0-9._~-]+)*"
)


def normalize_crl_url(text: str) -> str:
    """Validate the base URL of the CRL distribution points; return it without a final slash.

    Raises:
        PolicyRefusedError: It is neither empty nor a plain `http://` URL.
    """
    url = text.strip().rstrip("/")
    match = _CRL_URL.fullmatch(url) if len(url) <= CRL_URL_LENGTH_MAX else None
    if not text.strip() or (
        match and _is_url_host(match["host"]) and 0 < int(match["port"] or 1) <= PORT_MAX
    ):
        return url
    reason = (
        "clients do not download CRLs over HTTPS"
        if url.startswith("https:")
        else f"expected http://HOST[:PORT][/PATH], up to {CRL_URL_LENGTH_MAX} characters"
    )
    raise PolicyRefusedError(
        f"{text[:80]!r} is not a valid CRL URL: {reason}",
        hint="use the address of the trust page, such as http://ca.home.internal:7647",
    )


def _is_url_host(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).version == (6 if "[" in host else 4)
    except ValueError:
        return is_dns_name(host.lower())


class Policy(Body, frozen=True):
    """The complete policy of a mesh.

    `names` are patterns such as `*.home.arpa`, and `networks` are in CIDR notation. `renew_at` is
    the fraction of the lifetime after which a certificate is renewed. `outage_budget_s` is how long
    every member must keep working without a CA. `expired_grace_s` is how long after expiry a member
    may still renew with its old key. `approval` requires approval for TOTP joins.
    `operator_required` rejects decisions without an operator name. `unattended` allows key slots
    that unlock the CA automatically. If `crl_url` is set, new certificates have the CRL
    distribution point `crl_url/crl/KEYID.crl`. If `host_domain` is set, members also get the name
    `HOST.host_domain`.
    """

    profile: Profile = "my-team"
    names: Patterns = ()
    networks: Patterns = ()
    wildcards: bool = False
    leaf_lifetime_s: LifetimeS = 30 * 86_400
    renew_at: Fraction = 0.667
    outage_budget_s: GraceS = 7 * 86_400
    expired_grace_s: GraceS = 0
    approval: bool = True
    operator_required: bool = True
    unattended: bool = True
    crl_url: Text = ""
    host_domain: Text = ""


class PolicyPatch(Body, frozen=True):
    """A partial policy update. Null fields are left unchanged."""

    profile: Profile | None = None
    names: Patterns | None = None
    networks: Patterns | None = None
    wildcards: bool | None = None
    leaf_lifetime_s: LifetimeS | None = None
    renew_at: Fraction | None = None
    outage_budget_s: GraceS | None = None
    expired_grace_s: GraceS | None = None
    approval: bool | None = None
    operator_required: bool | None = None
    unattended: bool | None = None
    crl_url: Text | None = None
    host_domain: Text | None = None


@with_schema_name("OutsideLine")
class PolicyViolationEntry(Body, frozen=True):
    """A member whose certificate has names that the policy does not permit, with those names."""

    host: Host
    member_id: Hex
    names: tuple[Text, ...]


@endpoint(
    "GET /v1/ca/policy",
    "Get the policy and the hosts that no longer satisfy it.",
    scope="admin",
    timeout_ms=SCAN_TIMEOUT_MS,
)
class GetPolicy(APIRequest["PolicyView"], frozen=True, tag="get-policy"):
    """Get the current policy."""


@endpoint(
    "PUT /v1/ca/policy",
    "Change the policy. Supports dry_run.",
    scope="admin",
    schema="PolicyBody",
    timeout_ms=SCAN_TIMEOUT_MS,
)
class SetPolicy(APIRequest["PolicyView"], frozen=True, tag="set-policy"):
    """Change the policy, or with `dry_run` report the effect of the change."""

    patch: PolicyPatch
    operator: Text = ""
    dry_run: bool = False


class PolicyView(Reply, frozen=True, tag="policy-view"):
    """The policy, after any requested change, and its effect on the mesh.

    `changed` lists the fields that the request changed or would change. `outside` lists members
    whose certificates the policy would not allow, and `outside_total` is their full count.
    `permitted_names` and `permitted_networks` are the issuing certificate's name constraints; a
    wider policy requires a reissue. `warnings` are full sentences.
    """

    policy: Policy
    permitted_names: tuple[Text, ...]
    permitted_networks: tuple[Text, ...]
    term: Term
    changed: tuple[Text, ...] = ()
    outside: tuple[PolicyViolationEntry, ...] = ()
    outside_total: Count = 0
    warnings: tuple[Text, ...] = ()
    problems: tuple[Problem, ...] = ()
