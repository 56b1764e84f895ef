"""Find what is wrong with this host's sites, for the commands, `doctor` and the node alike."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from broker.common.deploy.service import ServiceDescription
from broker.common.errors import MeshError
from broker.common.proxy import process, site_records
from broker.common.proxy.caddy import Caddy
from broker.common.proxy.nginx import Nginx
from broker.common.settings.sections import Settings
from broker.wire.monitoring.problems import ProblemCode
from broker.wire.revocation.site_findings import Inspection, SiteFinding


def inspect_host(home: Path) -> Inspection | None:
    """Inspect the sites of the node in `home` as root, or return None while a command has them."""
    inspected = []
    findings = []
    with site_records.lock(blocking=False) as is_idle:
        if not is_idle:
            return None
        for site in site_records.list_live(home):
            with suppress(MeshError, OSError):
                if proxy := process.find(site.proxy, site.container, site.engine):
                    current = Nginx(proxy) if proxy.kind == "nginx" else Caddy(proxy)
                    inspected.append(site.label)
                    findings += [
                        SiteFinding(ProblemCode.CHECK_AVOIDABLE, site.label, one.detail, one.hint)
                        for one in (current.iter_bypasses(site) if site.check else ())
                    ]
    return Inspection(tuple(inspected), tuple(findings))


def compare_with_node(
    home: Path, configs: Sequence[ServiceDescription], settings: Settings
) -> Iterator[SiteFinding]:
    """Yield where root's records disagree with the node's own files, which root does not trust.

    This needs no root. Call it only after `inspect_host` has found no command running.
    """
    labels = {config.label for config in configs}
    for site in site_records.list_live(home):
        if site.label in labels and site.check and not site.reaches_check(settings.listen.check):
            detail = f"{site.label} admits nobody, because the check is not at {site.check}"
            command = f"certmesh cert edit {site.label}"
            yield SiteFinding(ProblemCode.SITE_BROKEN, site.label, detail, command=command)
