"""Stable reasons, which tell apart errors that have the same code.

Give an error a reason when a caller treats it differently from other errors of its class:
`ConflictError(detail, reason=Reason.GUEST_NEEDS_NAME)`. A released reason is never renamed or
reused. An older node sends none. The reference lists them with their docstrings.
"""

from enum import StrEnum


class Reason(StrEnum):
    """The values of `MeshError.reason`, in alphabetical order."""

    GUEST_NEEDS_NAME = "guest.needs_name"
    """A new guest's certificate was requested without any name."""

    HTTP_NO_ROUTE = "http.no_route"
    """The server has no route with this path."""

    LOGIN_LINK_EXPIRED = "login.link_expired"
    """The dashboard login link was already used or is too old."""
