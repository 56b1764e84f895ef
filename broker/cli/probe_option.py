"""The option that names ports to probe."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from broker.runtime.probe_target import TARGETS_MAX, normalize_probe_target

F = TypeVar("F", bound=Callable[..., Any])


def probe_option(help_text: str, flag: str = "--probe", name: str = "probes") -> Callable[[F], F]:
    """Return a repeatable option whose values are validated probe targets."""
    return click.option(
        flag, name, multiple=True, metavar="tcp://HOST:PORT", callback=_validate, help=help_text
    )


def _validate(
    _ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    try:
        targets = tuple(dict.fromkeys(map(normalize_probe_target, values)))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if len(targets) > TARGETS_MAX:
        raise click.BadParameter(f"at most {TARGETS_MAX} targets are allowed")
    return targets
