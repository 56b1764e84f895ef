"""Mesh profiles: preset answers to the questions that `certmesh init` asks.

The CLI builds a mesh's initial policy from this table, and the broker applies it when the profile
changes.
"""

import msgspec

from broker.wire.authority.policy import Profile


class ProfileDefaults(msgspec.Struct, frozen=True):
    """The defaults of one profile.

    Attributes:
        enrollment_open: TOTP enrollment is enabled.
        approval: Each TOTP join needs approval.
        operator_required: Decisions need an operator name.
        unattended: The CA unlocks automatically at boot.
    """

    name: Profile
    enrollment_open: bool
    approval: bool
    operator_required: bool
    unattended: bool


PROFILES: dict[str, ProfileDefaults] = {
    row.name: row
    for row in (
        ProfileDefaults("just-me", True, False, False, True),  # noqa: FBT003 (a table, read by column)
        ProfileDefaults("my-team", True, True, True, True),  # noqa: FBT003
        ProfileDefaults("my-organization", False, True, True, False),  # noqa: FBT003
    )
}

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
