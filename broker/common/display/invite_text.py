"""Describe an invite's options, for the command line and the dashboard."""

from broker.wire.hosts.enrollment import InviteView


def describe_invite(invite: InviteView) -> str:
    """Return the options that the invite was created with, or "" if it has none."""
    replaces = "replaces its offline hosts" if invite.uses else "replaces the existing host"
    parts = (
        f"for {invite.person}" if invite.person else "",
        f"also {', '.join(invite.sans)}" if invite.sans else "",
        f"takes names below {', '.join(invite.below)}" if invite.below else "",
        f"from {', '.join(invite.networks)}" if invite.networks else "",
        "needs approval" if invite.approve else "",
        replaces if invite.rejoin else "",
    )
    return "; ".join(filter(None, parts))
