"""The option that names ports to probe."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from broker.runtime.probe_target import TARGETS_MAX, normalize_probe_target

F = TypeVar("F", bound=Callable[..., Any])


def probe_option(help_text: str, flag: str = "--probe", name: str = "probes") -> Callable[[F], F]:
    """Return a repeatable option whose values are validated probe targets."""
    return click.option(
        flag, name, multiple=True, metavar="HOST:PORT", callback=_validate, help=help_text
    )


def _validate(
    ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    try:
        urls = (
            _expand_host_port_to_probe_url(value, is_local=ctx.command.name == "add")
            for value in values
        )
        targets = tuple(dict.fromkeys(map(normalize_probe_target, urls)))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if len(targets) > TARGETS_MAX:
        raise click.BadParameter(f"at most {TARGETS_MAX} targets are allowed")
    return targets


def _expand_host_port_to_probe_url(text: str, *, is_local: bool) -> str:
    """Accept HOST:PORT, and for `cert add`, which probes from this host, a bare port."""
    if is_local and text.isdecimal():
        return f"tcp://127.0.0.1:{text}"
    return text if "://" in text or ":" not in text else f"tcp://{text}"
