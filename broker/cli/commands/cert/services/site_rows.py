"""List for `cert show` whether each of a service's sites refuses revoked clients."""

from pathlib import Path
from typing import Any

from msgspec.structs import replace

from broker.common.deploy.service import read_status
from broker.common.deploy.sites import DESCRIPTIONS, Site, read_sites
from broker.common.display.formatting import format_rfc3339
from broker.common.duration import format_age
from broker.common.runtime.paths import Paths
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.common.settings.sections import Settings

_TEXTS = {
    "unprobed": "cannot be tested, because its name or port is no longer probed",
    "overdue": "is overdue for a test, which needs a reachable CA",
} | DESCRIPTIONS


def list_checked(paths: Paths, settings: Settings) -> list[Site]:
    """Return the records of `[check] sites`."""
    stored = {site.label: site for site in read_sites(paths.run) or ()}
    targets = map(parse_tls_probe_target, settings.check.sites)
    sites = (Site(target.host, target.port, is_required=True) for target in targets)
    return [stored.get(site.label, site) for site in sites]


def list_for_service(paths: Paths, settings: Settings, directory: Path) -> list[Site]:
    """Return a service's records. After a failed deployment, it may lack the current CRL."""
    sites = list(read_sites(directory) or ())
    if read_status(directory.parent, directory.name).report.state == "failed":
        sites = [replace(s, result="untested") if s.result == "enforced" else s for s in sites]
    checked = {site.label: site for site in list_checked(paths, settings)}
    return [checked.get(site.label, site) for site in sites]


def to_json(site: Site, now: int) -> dict[str, Any]:
    return {
        "name": site.name,
        "port": site.port,
        "required": site.is_required,
        "result": _get_current_result(site, now),
        "tested_at": format_rfc3339(site.tested_at) if site.tested_at else None,
    }


def is_worth_showing(site: Site) -> bool:
    """Return False for an ordinary site, which is not known to ask for client certificates."""
    return site.is_required or site.result not in {"untested", "public", "unreachable"}


def to_row(site: Site, now: int) -> tuple[str, str]:
    notes = "CRL test required" if site.is_required else "CRL test not required"
    if site.tested_at:
        notes += f", last run {format_age(site.tested_at, now)}"
    return "site", f"{site.label} {_TEXTS[_get_current_result(site, now)]} ({notes})"


def _get_current_result(site: Site, now: int) -> str:
    if not site.is_probed:
        return "unprobed"
    return "overdue" if site.is_overdue(now) else site.result
