"""Profiles for `certmesh init`: presets for approval and unlocking.

Each setting can be overridden with an option to init, or later with `certmesh ca policy set` and
`certmesh ca slot`. No profile opens TOTP enrollment.
"""

import shlex
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from broker.common.display.policy_text import format_policy_items
from broker.common.settings.sections import GRACE_OF_PROFILE, PolicySettings
from broker.wire.authority.ca import MeshOptions
from broker.wire.authority.policy import Policy, Profile
from broker.wire.authority.profiles import (
    INITIAL_GRACE_S,
    PROFILE_ALIASES,
    PROFILES,
    PROFILES_WITHOUT_CODES,
    ProfileDefaults,
)
from broker.wire.hostname import normalize_dns_name

DEFAULT_PROFILE: Profile = "my-team"
"""What a script gets that chooses no profile."""
GUIDED_PROFILE = replace(PROFILES["just-me"], approval=True)
"""What a person gets who chooses no profile. If they turn codes on, each join needs approval."""
PROFILE_FIELDS = ("enrollment_open", "approval", "operator_required", "unattended")


def get_profile(text: str) -> ProfileDefaults:
    """Return the profile with this long or short name."""
    return PROFILES[PROFILE_ALIASES.get(text, text)]


def apply_profile_overrides(
    profile: ProfileDefaults, overrides: Mapping[str, bool | None]
) -> ProfileDefaults:
    """Return the profile with overrides applied. None and missing values are ignored."""
    given = [field for field in PROFILE_FIELDS if overrides.get(field) is not None]
    return replace(profile, **{field: overrides[field] for field in given})


def describe_profile(profile: ProfileDefaults) -> str:
    """Describe a profile's settings in one line."""
    approver = "a named operator" if profile.operator_required else "an operator"
    if not profile.enrollment_open:
        joining = "hosts join by invite"
    elif profile.approval:
        joining = f"hosts can enroll with a TOTP code, {approver} approves each TOTP enrollment"
    else:
        joining = "hosts can enroll with a TOTP code, no approval is required"
    unlocking = "unlocks automatically at boot" if profile.unattended else "is unlocked manually"
    return f"{joining}, the CA {unlocking}"


def build_initial_policy(profile: ProfileDefaults, settings: PolicySettings) -> Policy:
    """Build the initial policy of a mesh from the profile and the `[policy]` settings."""
    grace = settings.expired_grace
    return Policy(
        profile=profile.name,
        names=settings.names,
        networks=settings.networks,
        wildcards=settings.wildcards,
        leaf_lifetime_s=settings.leaf_lifetime.s,
        renew_at=settings.renew_at,
        outage_budget_s=settings.outage_budget.s,
        expired_grace_s=INITIAL_GRACE_S[profile.name] if grace is GRACE_OF_PROFILE else grace.s,
        approval=profile.approval,
        operator_required=profile.operator_required,
        unattended=profile.unattended,
    )


def list_commands_to_match(mesh: MeshOptions, options: Mapping[str, Any]) -> list[str]:
    """Return the commands that would make an existing mesh what the options of `init` ask for.

    An option that was not given asks for nothing, but a profile asks for all of its settings. It
    leaves enrollment as the operator has set it, unless it forbids codes.
    """
    wanted = {field: options[field] for field in PROFILE_FIELDS if options[field] is not None}
    if options["profile"]:
        profile = apply_profile_overrides(get_profile(options["profile"]), options)
        wanted = {"profile": profile.name} | {f: getattr(profile, f) for f in PROFILE_FIELDS}
        if options["enrollment_open"] is None and profile.name not in PROFILES_WITHOUT_CODES:
            del wanted["enrollment_open"]
    is_open = wanted.pop("enrollment_open", mesh.enrollment_open)
    current = mesh.policy
    differing = _find_policy_changes(current, wanted)
    host_domain = normalize_dns_name(options["host_domain"].strip()).lstrip("*.")
    if host_domain not in {"", current.host_domain}:
        differing["host_domain"] = host_domain
    items = format_policy_items(replace(current, **differing))
    changes = shlex.join(f"{key}={value}" for key, value in items if key in differing)
    commands = [f"ca policy set {changes}"] if changes else []
    if is_open != mesh.enrollment_open:
        commands.append(f"enrollment {'open' if is_open else 'close'}")
    if (options["root"] or options["request"]) and not mesh.has_external_root:
        root, key = (shlex.quote(options[name]) for name in ("root", "root_key"))
        commands.append(
            f"ca request {shlex.quote(options['request'])}"
            if options["request"]
            else f"ca install --root {root} --root-key {key}"
        )
    return commands


def _find_policy_changes(current: Policy, wanted: Mapping[str, Any]) -> dict[str, Any]:
    if wanted.get("profile", current.profile) != current.profile:
        # Setting the profile resets the other fields, so only the overrides need to follow it.
        defaults = PROFILES[wanted["profile"]]
        return {f: v for f, v in wanted.items() if v != getattr(defaults, f, None)}
    return {f: v for f, v in wanted.items() if v != getattr(current, f)}
