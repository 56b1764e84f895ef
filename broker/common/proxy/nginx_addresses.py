"""Find the nginx sites whose addresses are no longer those of the user's sites.

A site that names a former address takes all of its clients, or keeps nginx from starting once the
host has lost it. One that lacks a new address loses its clients there.
"""

from contextlib import suppress
from pathlib import Path

from broker.common.errors import ConflictError
from broker.common.proxy import nginx, nginx_syntax, nginx_template, site_records
from broker.common.proxy.configuration import Configuration
from broker.common.proxy.site_records import SiteRecord
from broker.common.proxy.templates import HTTP_PORT, HTTPS_PORT


def find_stale(site: SiteRecord, current: Configuration | None) -> dict[SiteRecord, str]:
    """Return the stale sites in the same nginx as `site`, each with its corrected text.

    `current` is None if that nginx is stopped, or its configuration does not load.

    Raises:
        ConflictError: Only the user can correct one of them.
    """
    peers = [
        one
        for one in site_records.list_all()
        if (one.proxy, one.container) == ("nginx", site.container) and one.text
    ]
    if site.proxy != "nginx" or not peers or not (files := _read_files(site, current)):
        return {}
    layout = nginx_syntax.parse(files)
    https = nginx.list_endpoints(layout, HTTPS_PORT)
    http = nginx.list_endpoints(layout, HTTP_PORT)
    paths = {Path(path).name: path for path in files}
    stale = {}
    for one in peers:
        if (path := paths.get(Path(one.file).name)) is None:
            continue
        text = nginx_template.replace_endpoints(one.text, https, http)
        dropped = nginx_template.read_endpoints(one.text) - nginx_template.read_endpoints(text)
        present = nginx_template.read_endpoints(files[path])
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
    if stale:
        nginx.require_same_defaults(layout, nginx_syntax.parse(files))
    return stale


def _read_files(site: SiteRecord, current: Configuration | None) -> dict[str, str]:
    if isinstance(current, nginx.Nginx):
        return dict(current.files)
    with suppress(OSError):
        if not site.container:
            return nginx_syntax.read_files(str(Path(site.file).parents[1] / "nginx.conf"))
    return {}
