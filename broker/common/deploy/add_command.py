"""Spell out a service's description as the options of `certmesh cert add`."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from broker.common.deploy.service import ServiceDescription
from broker.common.duration import format_duration_exact
from broker.wire.hosts.replacement import EVERYONE

NOBODY = "none"
"""The printed `--allow` of a site with a list, which neither opens it nor puts anybody back."""
_PROXY_USERS = {"nginx": "root", "caddy": "caddy"}
_PROXY_PROBES = ("tcp://127.0.0.1:443",)


def list_words(entered: ServiceDescription, names: Sequence[str] = ()) -> list[str]:
    """Return the words after `certmesh`, for a description in its entered form."""
    if entered.backend and entered.server in _PROXY_USERS:
        entered = _omit_implied(entered)
    default = ServiceDescription(entered.label)
    crl_reload = {True: ["--crl-reload"], False: ["--no-crl-reload"], None: []}
    return [
        *("cert", "add", entered.label),
        *(entered.source.options if entered.source else ()),
        *_value("--from-ca", entered.source.ca if entered.source else ""),
        *_repeat("--name", entered.source.names if entered.source else names),
        *_value("--backend", entered.backend),
        *_repeat("--network", entered.networks),
        *_value("--allow", _describe_audience(entered)),
        *(["--backend-exposed"] if entered.is_exposed else []),
        *_value("--use", entered.use or ""),
        *_value("--to", entered.place),
        *_value("--user", entered.user),
        *(["--group-readable"] if entered.group_readable else []),
        *(["--pkcs12"] if entered.pkcs12 else []),
        *_repeat("--restart" if entered.restart else "--reload", entered.units),
        *_value("--container", entered.container),
        *crl_reload[entered.crl_reload],
        *_value("--key", "" if entered.key == default.key else entered.key),
        *(["--dns-common-name"] if entered.dns_common_name else []),
        *_repeat("--probe", entered.probes),
        *_duration("--probe-wait", entered.probe_wait_ms),
        *_duration("--probe-interval", entered.probe_interval_ms),
        *_repeat("--require-crl-test", entered.require_crl_test),
        *_duration("--hook-timeout", entered.hook_timeout_ms),
        *_value("--run-as", entered.run_as),
        *(["--", *entered.command] if entered.command else []),
    ]


def _describe_audience(entered: ServiceDescription) -> str:
    if entered.has_list:
        return NOBODY
    return EVERYONE if entered.backend else ""


def _omit_implied(site: ServiceDescription) -> ServiceDescription:
    """Leave out what `--backend` takes from the proxy's preset, so that the line suits either."""
    return replace(
        site,
        unit="",
        user="" if site.user == _PROXY_USERS[site.server] else site.user,
        place="" if site.place == f"/etc/ssl/certmesh/{site.label}" else site.place,
        probes=() if site.probes == _PROXY_PROBES else site.probes,
        crl_reload=site.crl_reload or None,
    )


def _value(option: str, value: str) -> list[str]:
    return [option, value] if value else []


def _duration(option: str, value_ms: int) -> list[str]:
    return [option, format_duration_exact(value_ms)] if value_ms else []


def _repeat(option: str, values: Iterable[str]) -> list[str]:
    return [word for value in values for word in (option, value)]
