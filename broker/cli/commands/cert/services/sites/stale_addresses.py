"""Give nginx sites the addresses that the user's sites have now. Call this as root.

The sites change together, because one that is left would take the others' clients. Answers are not
compared, since the user's sites are meant to get theirs back.
"""

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from broker.cli.commands.cert.services.sites import transaction
from broker.common.errors import ConflictError
from broker.common.proxy import (
    kinds,
    nginx_addresses,
    process,
    site_records,
)
from broker.common.proxy.process import ProxyError
from broker.common.proxy.site_records import SiteRecord, Trial


def find(site: SiteRecord) -> dict[SiteRecord, str]:
    """Return the stale sites in the same nginx as `site`, each with its corrected text."""
    current = None
    with suppress(ProxyError):
        if site.proxy == "nginx" and (proxy := process.find("nginx", site.container, site.engine)):
            current = kinds.load(proxy)
    return nginx_addresses.find_stale(site, current)


def correct(site: SiteRecord) -> None:
    """Rewrite the stale sites, and reload their nginx. The caller holds the lock."""
    stale = find(site)
    proxy = process.find("nginx", site.container, site.engine)
    try:
        for one, text in stale.items():
            site_records.save(replace(one, trial=Trial(text, command=one.command)))
            site_records.write_public_file(Path(one.file), text.encode())
        if proxy:
            kinds.load(proxy)
    except BaseException:
        transaction.undo_interrupted()
        raise
    for one, text in stale.items():
        site_records.save(replace(one, text=text))
    if proxy is None:
        raise ConflictError(
            "the addresses are corrected, but nginx is not running",
            hint="run sudo systemctl start nginx, and repeat this command",
        )
    try:
        proxy.reload()
        changes = [transaction.Change(one, one, Trial(text)) for one, text in stale.items()]
        transaction.require_loaded(proxy, changes)
    except ProxyError as error:
        raise ConflictError(
            f"the addresses are corrected, but {error.detail}",
            hint=f"restart {proxy.title}, which cannot open a wildcard address by a reload",
        ) from None
