"""The issuance policy: which names may be certified, and which policies are valid."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from msgspec.structs import replace as rebound

from broker.common.errors import CSRRejectedError, NameNotAllowedError, PolicyRefusedError
from broker.common.units import UnixSeconds
from broker.server.rules.policy import ca_outage_budget, rules
from broker.server.rules.policy.rules import (
    IssuerPolicyLimits,
    apply_policy_patch,
    build_policy_allowed_host_sans,
    compute_leaf_not_after,
    find_disallowed_sans,
    list_changed_policy_fields,
    list_risky_policy_warnings,
    require_sans_allowed,
)
from broker.wire.authority.policy import Policy, PolicyPatch
from broker.wire.authority.profiles import PROFILES
from broker.wire.monitoring.problems import build_warning

DAY_S = 86_400
NOW = UnixSeconds(1_800_000_000)
DOMAIN = "home.internal"
POLICY = Policy(
    names=("*.home.arpa", "*.internal", "*.local"), networks=("192.168.0.0/16", "fd00::/8")
)
WILDCARD_POLICY = replace(POLICY, wildcards=True)
BOUNDS = IssuerPolicyLimits(
    names=("home.arpa", "internal", "local"),
    networks=("192.168.0.0/16", "fd00::/8"),
    not_after=NOW + 700 * DAY_S,
)


def test_check_names_reports_every_san_outside_policy() -> None:
    with pytest.raises(NameNotAllowedError) as caught:
        require_sans_allowed(POLICY, DOMAIN, ["nas.home.internal", "bank.example.com", "8.8.8.8"])
    assert "bank.example.com" in caught.value.detail
    assert "8.8.8.8" in caught.value.detail
    assert "nas.home.internal" not in caught.value.detail
    assert caught.value.hint.endswith("ca reissue --domain example.com --network 8.8.8.8")
    require_sans_allowed(
        POLICY, DOMAIN, ["nas.home.internal", "nas.local", "192.168.4.7", "fd00::7"]
    )


def test_wildcards_are_disabled_by_default() -> None:
    assert find_disallowed_sans(POLICY, DOMAIN, ["*.apps.home.arpa"]) == ("*.apps.home.arpa",)
    assert find_disallowed_sans(WILDCARD_POLICY, DOMAIN, ["*.apps.home.arpa", "*.home.arpa"]) == ()
    with pytest.raises(NameNotAllowedError) as caught:
        require_sans_allowed(POLICY, DOMAIN, ["*.home.arpa"])
    assert "certmesh ca policy set wildcards=yes" in caught.value.hint


@pytest.mark.parametrize(
    "san",
    [
        "*.home.internal",
        "*.internal",
        "*.local",
        "*.*.home.arpa",
        "a.*.home.arpa",
        "n*.home.arpa",
        "*",
        "*.",
        "*.example.com",
        "*.192.168.1.1",
        "**.home.arpa",
    ],
)
def test_malformed_wildcard_or_one_covering_mesh_domain_is_disallowed(san: str) -> None:
    """A wildcard that covers the mesh domain could impersonate the primary."""
    assert find_disallowed_sans(WILDCARD_POLICY, DOMAIN, [san]) == (san,)


def test_default_sans_outside_policy_are_omitted() -> None:
    tight = replace(POLICY, names=("*.internal",), networks=("192.168.1.0/24",))
    granted = build_policy_allowed_host_sans(tight, "nas", DOMAIN, ["10.0.0.9", "192.168.1.9"])
    assert granted == ("nas.home.internal", "192.168.1.9")
    assert build_policy_allowed_host_sans(POLICY, "nas", DOMAIN, []) == (
        "nas.home.internal",
        "nas.local",
    )


def test_disallowed_requested_sans_are_not_dropped_so_the_request_can_be_rejected() -> None:
    """Silently dropping requested SANs would give the host a certificate it cannot use."""
    tight = replace(POLICY, names=("*.internal",))
    granted = build_policy_allowed_host_sans(
        tight, "nas", DOMAIN, [], ["nas.local", "files.home.arpa"]
    )
    assert find_disallowed_sans(tight, DOMAIN, granted) == ("nas.local", "files.home.arpa")


def test_approver_is_told_whether_source_address_and_names_are_within_the_policy() -> None:
    inside = rules.describe_approver_warnings(
        POLICY, "192.168.4.7", ["pi.home.internal", "192.168.4.7"]
    )
    assert inside == "source and names are inside the policy"
    outside = rules.describe_approver_warnings(POLICY, "203.0.113.9", ["pi.home.internal"])
    assert "203.0.113.9 is outside the policy's networks" in outside
    assert "not allowed by the policy: 'evil.com'" in rules.describe_approver_warnings(
        POLICY, "192.168.4.7", ["evil.com"]
    )
    wild = rules.describe_approver_warnings(WILDCARD_POLICY, "192.168.4.7", ["*.apps.home.arpa"])
    assert wild == "a wildcard covers every host directly under 'apps.home.arpa'"


@pytest.mark.long
@given(st.text(max_size=300), st.lists(st.text(max_size=300), max_size=100))
def test_description_of_policy_concerns_has_bounded_length_for_any_input(
    source: str, sans: list[str]
) -> None:
    assert 0 < len(rules.describe_approver_warnings(POLICY, source, sans)) <= 1024
    assert len(rules.describe_approver_warnings(POLICY, source, ["\x00" * 253] * 100)) == 1024


def test_policy_patch_changes_only_given_fields() -> None:
    after = apply_policy_patch(POLICY, PolicyPatch(leaf_lifetime_s=7 * DAY_S, wildcards=True))
    assert list_changed_policy_fields(POLICY, after) == ("wildcards", "leaf_lifetime_s")
    assert apply_policy_patch(POLICY, PolicyPatch()) == POLICY
    assert apply_policy_patch(WILDCARD_POLICY, PolicyPatch(wildcards=False)).wildcards is False


def test_policy_patch_normalizes_and_deduplicates_names_and_networks() -> None:
    after = apply_policy_patch(
        POLICY,
        PolicyPatch(
            names=("Home.ARPA", "*.home.arpa", " *.local "),
            networks=("192.168.0.0/16", "FD00::/8", "192.168.0.0/16"),
        ),
    )
    assert after.names == ("*.home.arpa", "*.local")
    assert after.networks == ("192.168.0.0/16", "fd00::/8")


@pytest.mark.parametrize(
    "patch",
    [
        PolicyPatch(names=()),
        PolicyPatch(names=("",)),
        PolicyPatch(names=("*",)),
        PolicyPatch(names=("*.",)),
        PolicyPatch(names=("*.*.home.arpa",)),
        PolicyPatch(names=("ho me.arpa",)),
        PolicyPatch(names=("home\n.arpa",)),
        PolicyPatch(names=("../etc",)),
        PolicyPatch(names=("192.168.1.1",)),
        PolicyPatch(names=("x" * 254,)),
        PolicyPatch(networks=("192.168.1.5/24",)),
        PolicyPatch(networks=("10.0.0.0/33",)),
        PolicyPatch(networks=("home",)),
        PolicyPatch(networks=("",)),
    ],
)
def test_invalid_policy_patch_is_rejected_with_hint(patch: PolicyPatch) -> None:
    with pytest.raises(PolicyRefusedError) as caught:
        apply_policy_patch(POLICY, patch)
    assert caught.value.hint
    assert "\n" not in caught.value.detail


def test_network_with_host_bits_is_rejected_with_corrected_form() -> None:
    with pytest.raises(PolicyRefusedError) as caught:
        apply_policy_patch(POLICY, PolicyPatch(networks=("192.168.1.5/24",)))
    assert caught.value.hint == "use 192.168.1.0/24"


def test_policy_without_networks_allows_only_dns_names() -> None:
    after = apply_policy_patch(POLICY, PolicyPatch(networks=()))
    assert find_disallowed_sans(after, DOMAIN, ["192.168.4.7", "nas.local"]) == ("192.168.4.7",)


def test_policy_profile_applies_its_defaults_unless_the_patch_overrides_them() -> None:
    after = apply_policy_patch(POLICY, PolicyPatch(profile="my-organization"))
    row = PROFILES["my-organization"]
    assert (after.approval, after.operator_required, after.unattended) == (
        row.approval,
        row.operator_required,
        row.unattended,
    )
    kept = apply_policy_patch(POLICY, PolicyPatch(profile="my-organization", unattended=True))
    assert kept.unattended is True
    assert kept.operator_required is True


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"names": ("*.home.arpa", "*.example.com")}, "*.example.com"),
        ({"names": ("*.arpa",)}, "*.arpa"),
        ({"names": ("*.xlocal",)}, "*.xlocal"),
        ({"networks": ("192.0.0.0/8",)}, "192.0.0.0/8"),
        ({"networks": ("10.0.0.0/8",)}, "10.0.0.0/8"),
        ({"networks": ("fc00::/7",)}, "fc00::/7"),
        ({"networks": ("::/0",)}, "::/0"),
    ],
)
def test_policy_wider_than_ca_name_constraints_suggests_reissue(
    change: dict[str, tuple[str, ...]], named: str
) -> None:
    with pytest.raises(PolicyRefusedError) as caught:
        rules.check_within_constraints(replace(POLICY, **change), BOUNDS)
    assert named in caught.value.detail
    assert "certmesh ca reissue --" in caught.value.hint


def test_policy_within_ca_name_constraints_is_allowed() -> None:
    rules.check_within_constraints(POLICY, BOUNDS)
    rules.check_within_constraints(
        replace(POLICY, names=("*.nas.home.arpa",), networks=("192.168.7.0/24",)), BOUNDS
    )
    rules.check_within_constraints(replace(POLICY, networks=()), rebound(BOUNDS, networks=()))


def test_policy_warns_if_certificates_would_expire_during_the_tolerated_ca_outage() -> None:
    policy = replace(POLICY, leaf_lifetime_s=10 * DAY_S, renew_at=0.667)
    assert list_risky_policy_warnings(policy, BOUNDS, NOW) == (
        build_warning("outage.at_risk", ca_outage_budget.suggest_settings(policy)),
    )
    assert list_risky_policy_warnings(POLICY, BOUNDS, NOW) == ()


def test_leaf_expiry_is_capped_at_issuing_ca_expiry() -> None:
    assert compute_leaf_not_after(POLICY, NOW, BOUNDS.not_after) == NOW + 30 * DAY_S
    assert compute_leaf_not_after(POLICY, NOW, NOW + 60) == NOW + 60
    warnings = list_risky_policy_warnings(POLICY, rebound(BOUNDS, not_after=NOW + 5 * DAY_S), NOW)
    assert any("certmesh ca renew" in problem.text for problem in warnings)


def test_expired_issuing_ca_raises_csr_rejected_error() -> None:
    """Backdating notBefore must not hide that the CA expired seconds ago."""
    for late in (NOW, UnixSeconds(NOW - 30)):
        with pytest.raises(CSRRejectedError) as caught:
            compute_leaf_not_after(POLICY, NOW, late)
        assert caught.value.hint == "certmesh ca renew"


def test_grace_period_longer_than_certificate_lifetime_produces_warning() -> None:
    usual = replace(POLICY, expired_grace_s=POLICY.leaf_lifetime_s)
    assert not list_risky_policy_warnings(usual, BOUNDS, NOW)
    assert not list_risky_policy_warnings(
        replace(POLICY, expired_grace_s=365 * 86_400), BOUNDS, NOW
    )
    long = replace(POLICY, profile="my-organization", expired_grace_s=POLICY.leaf_lifetime_s + 1)
    (warning,) = list_risky_policy_warnings(long, BOUNDS, NOW)
    assert "lost disk renew for 30d" in warning.text
    assert warning.code == "policy.long_grace"


@pytest.mark.parametrize(
    ("san", "expected"),
    [
        ("my_app.home.arpa", "cannot contain '_'"),
        ("proxmox", f"such as proxmox.{DOMAIN}"),
        ("nas.fritz.box", "ca reissue --domain fritz.box"),
        ("wiki.home.example.com", "ca reissue --domain home.example.com"),
        ("example.co.uk", "ca reissue --domain example.co.uk"),
        ("2a02:1:2:3::4", "ca reissue --network 2a02:1:2:3::/64"),
        ("me.duckdns.org", "ca reissue --domain me.duckdns.org"),
    ],
)
def test_error_for_a_disallowed_san_has_a_hint_specific_to_the_cause(
    san: str, expected: str
) -> None:
    with pytest.raises(NameNotAllowedError) as caught:
        require_sans_allowed(POLICY, DOMAIN, [san])
    assert expected in f"{caught.value.detail} {caught.value.hint}"
