"""Parse and format a policy as `KEY=VALUE` text: `leaf_lifetime=30d wildcards=no`."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from broker.common.duration import Duration, format_duration_exact
from broker.wire.authority.policy import Policy, PolicyPatch
from broker.wire.authority.profiles import PROFILE_ALIASES, PROFILES

NONE = "-"
LINE_MAX = 400
"""Two lines of this length and a short message must fit in a `Text` field."""
YES = ("yes", "true", "on")
NO = ("no", "false", "off")


def parse_policy_patch(assignments: Sequence[str]) -> PolicyPatch:
    """Parse `KEY=VALUE` arguments into a policy patch.

    Raises:
        ValueError: An argument is malformed, a key is unknown or repeated, or a value is invalid.
    """
    changes: dict[str, Any] = {}
    for assignment in assignments:
        key, equals, value = assignment.partition("=")
        if not equals:
            raise ValueError(f'expected KEY=VALUE, not "{assignment}"')
        key = key.strip().replace("-", "_").removesuffix("_s")
        if key not in _PARSERS:
            raise ValueError(f'unknown policy setting "{key}"; choose from: {", ".join(_PARSERS)}')
        field, parse = _PARSERS[key]
        if field in changes:
            raise ValueError(f"{key} is given more than once")
        try:
            changes[field] = parse(value.strip())
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from None
    return PolicyPatch(**changes)


def format_policy_items(policy: Policy) -> list[tuple[str, str]]:
    """Return the name and value of every setting, in the syntax of `policy set`."""
    return [
        ("profile", policy.profile),
        ("names", ",".join(policy.names)),
        ("networks", ",".join(policy.networks) or NONE),
        ("wildcards", _format_bool(yes=policy.wildcards)),
        ("leaf_lifetime", format_duration_exact(policy.leaf_lifetime_s * 1000)),
        ("renew_at", f"{policy.renew_at:g}"),
        ("outage_budget", format_duration_exact(policy.outage_budget_s * 1000)),
        ("expired_grace", format_duration_exact(policy.expired_grace_s * 1000)),
        ("approval", _format_bool(yes=policy.approval)),
        ("operator_required", _format_bool(yes=policy.operator_required)),
        ("unattended", _format_bool(yes=policy.unattended)),
        ("crl_url", policy.crl_url or NONE),
        ("host_domain", policy.host_domain or NONE),
    ]


def describe_policy_differences(first: Policy, second: Policy) -> tuple[str, str]:
    """Return the settings that differ between two policies, as one `KEY=VALUE` line for each.

    Both lines are empty if either would exceed `LINE_MAX`.
    """
    pairs = [
        pair
        for pair in zip(format_policy_items(first), format_policy_items(second), strict=True)
        if pair[0] != pair[1]
    ]
    texts = [
        " ".join(f"{key}={value or NONE}" for key, value in side)
        for side in zip(*pairs, strict=True)
    ]
    first_line, second_line = texts or ("", "")
    return (
        (first_line, second_line)
        if max(len(first_line), len(second_line)) <= LINE_MAX
        else ("", "")
    )


def _format_bool(*, yes: bool) -> str:
    return "yes" if yes else "no"


def _parse_bool(text: str) -> bool:
    if text.lower() not in YES + NO:
        raise ValueError(f'expected yes or no, not "{text}"')
    return text.lower() in YES


def _parse_list(text: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in text.split(",") if part.strip() not in {"", NONE})


def _parse_lifetime(text: str) -> int:
    seconds = Duration.parse(text).s
    if not 1 <= seconds <= LIFETIME_S_MAX:
        raise ValueError(f'"{text}" is not between 1s and 366d')
    return seconds


def _parse_grace_period(text: str) -> int:
    seconds = Duration.parse(text).s
    if seconds > LIFETIME_S_MAX:
        raise ValueError(f'"{text}" exceeds the maximum of 366d')
    return seconds


def _parse_fraction(text: str) -> float:
    try:
        fraction = float(text)
    except ValueError:
        fraction = 0.0
    if not 0.0 < fraction < 1.0:
        raise ValueError(f'expected a fraction between 0 and 1, such as 0.667, not "{text}"')
    return fraction


def _parse_profile(text: str) -> str:
    name = PROFILE_ALIASES.get(text, text)
    if name not in PROFILES:
        raise ValueError(f'unknown profile "{text}"; choose from: {", ".join(PROFILES)}')
    return name


LIFETIME_S_MAX = 366 * 86_400
_PARSERS: Mapping[str, tuple[str, Callable[[str], Any]]] = {
    "profile": ("profile", _parse_profile),
    "names": ("names", _parse_list),
    "networks": ("networks", _parse_list),
    "wildcards": ("wildcards", _parse_bool),
    "leaf_lifetime": ("leaf_lifetime_s", _parse_lifetime),
    "renew_at": ("renew_at", _parse_fraction),
    "outage_budget": ("outage_budget_s", _parse_grace_period),
    "expired_grace": ("expired_grace_s", _parse_grace_period),
    "approval": ("approval", _parse_bool),
    "operator_required": ("operator_required", _parse_bool),
    "unattended": ("unattended", _parse_bool),
    "crl_url": ("crl_url", lambda text: "" if text == NONE else text),
    "host_domain": ("host_domain", lambda text: "" if text == NONE else text),
}
POLICY_KEYS = tuple(_PARSERS)
