"""Find and correct the nginx sites whose addresses are no longer those of the user's sites.

A site that names a former address takes all of its clients, or keeps nginx from starting once the
host has lost it. One that lacks a new address loses its clients there. The sites change together,
because one that is left would take the others' clients.
Answers are not compared, since the user's sites are meant to get theirs back. Call this as root.
"""

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from broker.cli.commands.cert.services.sites import transaction
from broker.common.errors import ConflictError
from broker.common.proxy import nginx, nginx_syntax, process, site_records, templates
from broker.common.proxy.process import ProxyError
from broker.common.proxy.site_records import SiteRecord, Trial
from broker.common.proxy.templates import HTTP_PORT, HTTPS_PORT


def find(site: SiteRecord) -> dict[SiteRecord, str]:
    """Return the stale sites in the same nginx as `site`, each with its corrected text.

    Raises:
        ConflictError: Only the user can correct one of them.
    """
    peers = [
        one
        for one in site_records.list_all()
        if (one.proxy, one.container) == ("nginx", site.container) and one.text
    ]
    if site.proxy != "nginx" or not peers or not (files := _read_files(site)):
        return {}
    layout = nginx_syntax.parse(files)
    https = nginx.list_endpoints(layout, HTTPS_PORT)
    http = nginx.list_endpoints(layout, HTTP_PORT)
    paths = {Path(path).name: path for path in files}
    stale = {}
    for one in peers:
        if (path := paths.get(Path(one.file).name)) is None:
            continue
        text = templates.replace_endpoints(one.text, https, http)
        dropped = templates.read_endpoints(one.text) - templates.read_endpoints(text)
        present = templates.read_endpoints(files[path])
        dropped &= present
        lacks_address = any(map(nginx.has_address, set(https) - present)) and not one.is_edited()
        if not (dropped or lacks_address):
            continue
        if one.is_edited():
            raise ConflictError(
                f"{one.file} has been edited, and listens on {min(dropped)}, unlike your own sites",
                hint="give it the listen lines of your own sites, and reload nginx",
            )
        stale[one] = files[path] = text
    nginx.require_same_defaults(layout, nginx_syntax.parse(files))
    return stale


def _read_files(site: SiteRecord) -> dict[str, str]:
    with suppress(ProxyError):
        if proxy := process.find("nginx", site.container, site.engine):
            return nginx.Nginx(proxy).files
    main = Path(site.file).parents[1] / "nginx.conf"
    return {} if site.container else nginx_syntax.read_files(str(main))


def correct(site: SiteRecord) -> None:
    """Rewrite the stale sites, and reload their nginx. The caller holds the lock."""
    stale = find(site)
    proxy = process.find("nginx", site.container, site.engine)
    try:
        for one, text in stale.items():
            site_records.save(replace(one, trial=Trial(text, command=one.command)))
            site_records.write_public_file(Path(one.file), text.encode())
        if proxy:
            transaction.load(proxy)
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
        for one, text in stale.items():
            transaction.require_loaded(proxy, one, Trial(text))
    except ProxyError as error:
        raise ConflictError(
            f"the addresses are corrected, but {error.detail}",
            hint=f"restart {proxy.title}, which cannot open a wildcard address by a reload",
        ) from None
