"""Spell out a service's description as the options of `certmesh cert add` or `cert guard`."""

from collections.abc import Sequence

from msgspec.structs import replace

from broker.common.deploy.options import NOBODY, OPTIONS, SOURCE_OPTIONS
from broker.common.deploy.service import ServiceDescription
from broker.wire.hosts.replacement import KeptSite

_PROXY_USERS = {"nginx": "root", "caddy": "caddy"}
_PROXY_PROBES = ("tcp://127.0.0.1:443",)


def list_words(entered: ServiceDescription, names: Sequence[str] = ()) -> list[str]:
    """Return the words after `certmesh`, for a description in its entered form."""
    if entered.kept:
        return _list_guard_words(entered, entered.kept)
    if entered.backend and entered.server in _PROXY_USERS:
        entered = omit_implied(entered)
    words = ["cert", "add", entered.label]
    for option in SOURCE_OPTIONS:
        words += option.list_words(entered)
    for name in entered.source.names if entered.source else names:
        words += ("--name", name)
    for option in OPTIONS:
        if option not in SOURCE_OPTIONS:
            words += option.list_words(entered)
    return words


def _list_guard_words(entered: ServiceDescription, site: KeptSite) -> list[str]:
    words = ["cert", "guard", site.name]
    if entered.label != site.name.partition(".")[0]:
        words += ("--label", entered.label)
    words += ("--container", site.container) if site.container else ("--for", site.proxy)
    for option in OPTIONS:
        if option.name in {"backend", "user_header", "is_exposed"}:
            words += option.list_words(entered)
    return [*words, "--allow", NOBODY]


def omit_implied(site: ServiceDescription) -> ServiceDescription:
    """Leave out what `--backend` takes from the proxy's preset, so that the line suits either."""
    return replace(
        site,
        unit="",
        user="" if site.user == _PROXY_USERS[site.server] else site.user,
        place="" if site.place == f"/etc/ssl/certmesh/{site.label}" else site.place,
        probes=() if site.probes == _PROXY_PROBES else site.probes,
        crl_reload=site.crl_reload or None,
    )
