"""Mesh profiles: preset answers to the questions that `certmesh init` asks.

The CLI builds a mesh's initial policy from this table, and the broker applies it when the profile
changes.
"""

import msgspec

from broker.wire.authority.policy import Profile


class ProfileDefaults(msgspec.Struct, frozen=True):
    """The defaults of one profile.

    Attributes:
        approval: Each TOTP join needs approval.
        operator_required: Decisions need an operator name.
        unattended: The CA unlocks automatically at boot.
        enrollment_open: TOTP enrollment is enabled. Only an operator does that, never a profile.
    """

    name: Profile
    approval: bool
    operator_required: bool
    unattended: bool
    enrollment_open: bool = False


PROFILES: dict[str, ProfileDefaults] = {
    row.name: row
    for row in (
        ProfileDefaults("just-me", approval=False, operator_required=False, unattended=True),
        ProfileDefaults("my-team", approval=True, operator_required=True, unattended=True),
        ProfileDefaults("my-organization", approval=True, operator_required=True, unattended=False),
    )
}

PROFILES_WITHOUT_CODES: frozenset[Profile] = frozenset({"my-organization"})
"""A mesh with one of these profiles is not compliant while TOTP enrollment is open."""

INITIAL_GRACE_S: dict[Profile, int] = {
    "just-me": 365 * 86_400,
    "my-team": 365 * 86_400,
    "my-organization": 0,
}
"""The `expired_grace` of a new mesh. A later change of profile leaves it alone."""

PROFILE_ALIASES: dict[str, Profile] = {
    "solo": "just-me",
    "team": "my-team",
    "org": "my-organization",
}
