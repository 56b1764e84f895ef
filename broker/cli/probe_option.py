"""The option that names ports to probe."""

from collections.abc import Callable
from typing import Any

import click

from broker.common.settings.probe_target import TARGET_FORMS, TARGETS_MAX, normalize_probe_target

NO_PROBE = ("none",)
"""The value of a service's `--probe none`."""
_UNKNOWN_HOST = "host.invalid"


def probe_option[F: Callable[..., Any]](
    help_text: str,
    flag: str = "--probe",
    name: str = "probes",
    *,
    is_local: bool = True,
    is_service: bool = False,
) -> Callable[[F], F]:
    """Return a repeatable option whose values are validated probe targets.

    A port without a host is on this host if `is_local`. Otherwise it is passed on as written, for
    the CA to complete with the guest's name.
    """

    def normalize(text: str) -> str:
        if is_local:
            return normalize_probe_target(text, is_service=is_service)
        target = normalize_probe_target(text, _UNKNOWN_HOST)
        return text if f"//{_UNKNOWN_HOST}:" in target else target

    def validate(
        _ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]
    ) -> tuple[str, ...]:
        if is_service and "none" in (given := set(map(str.lower, values))):
            if len(given) > 1:
                raise click.BadParameter("give either none or targets, not both")
            return NO_PROBE
        try:
            targets = tuple(dict.fromkeys(map(normalize, values)))
        except ValueError as error:
            raise click.BadParameter(str(error)) from None
        if len(targets) > TARGETS_MAX:
            raise click.BadParameter(f"at most {TARGETS_MAX} targets are allowed")
        return targets

    schemes = "smtp, imap, ldap, mysql" if is_service else "smtp, imap, ldap"
    forms = f"TARGET is {TARGET_FORMS}; {schemes} and postgresql use STARTTLS."
    return click.option(
        flag, name, multiple=True, metavar="TARGET", callback=validate, help=f"{help_text} {forms}"
    )
