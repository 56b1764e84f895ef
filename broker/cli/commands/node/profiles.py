"""Profiles for `certmesh init`: presets for enrollment, approval and unlocking.

Each setting can be overridden with an option to init, or later with `certmesh ca policy set`,
`certmesh enrollment open|close` and `certmesh ca slot`.
"""

from collections.abc import Mapping

from broker.settings.sections import PolicySettings
from broker.wire.policy import Policy, Profile
from broker.wire.profiles import PROFILE_ALIASES, PROFILES, ProfileDefaults

DEFAULT_PROFILE: Profile = "my-team"
PROFILE_FIELDS = ("enrollment_open", "approval", "operator_required", "unattended")


def get_profile(text: str) -> ProfileDefaults:
    """Return the profile with this long or short name."""
    return PROFILES[PROFILE_ALIASES.get(text, text)]


def apply_profile_overrides(
    profile: ProfileDefaults, overrides: Mapping[str, bool | None]
) -> ProfileDefaults:
    """Return the profile with overrides applied. None and missing values are ignored."""
    pairs = ((overrides.get(field), getattr(profile, field)) for field in PROFILE_FIELDS)
    return ProfileDefaults(
        profile.name, *(default if override is None else override for override, default in pairs)
    )


def describe_profile(profile: ProfileDefaults) -> str:
    """Describe a profile's settings in one line."""
    approver = "a named operator" if profile.operator_required else "an operator"
    parts = (
        "hosts can enroll with a TOTP code" if profile.enrollment_open else "enrollment is closed",
        f"{approver} approves each TOTP enrollment"
        if profile.approval
        else "no approval is required",
        "the CA unlocks automatically at boot"
        if profile.unattended
        else "the CA is unlocked manually",
    )
    return ", ".join(parts)


def build_initial_policy(profile: ProfileDefaults, settings: PolicySettings) -> Policy:
    """Build the initial policy of a mesh from the profile and the `[policy]` settings."""
    return Policy(
        profile=profile.name,
        names=settings.names,
        networks=settings.networks,
        wildcards=settings.wildcards,
        leaf_lifetime_s=settings.leaf_lifetime.s,
        renew_at=settings.renew_at,
        outage_budget_s=settings.outage_budget.s,
        expired_grace_s=settings.expired_grace.s,
        approval=profile.approval,
        operator_required=profile.operator_required,
        unattended=profile.unattended,
    )
