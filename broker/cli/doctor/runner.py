"""Run all doctor checks, ordered so that root causes appear before their symptoms."""

from collections.abc import Callable, Collection, Iterator, Mapping
from types import MappingProxyType

from broker.cli.doctor import (
    acme,
    authority,
    ca_outage_tolerance,
    certificate,
    clock,
    crl_url,
    disk,
    failover,
    files,
    health,
    hooks,
    ledger,
    memory,
    names,
    package,
    ports,
    processes,
    revocation,
    services,
    settings,
    ssh,
    trust,
)
from broker.cli.doctor.context import DoctorContext
from broker.cli.doctor.finding import Finding
from broker.common import rehearsal
from broker.common.errors import MeshError

CHECKS: Mapping[str, Callable[[DoctorContext], Iterator[Finding]]] = MappingProxyType(
    {
        "settings": settings.check_settings_file,
        "disk": disk.check_disk_space,
        "files": files.check_file_permissions,
        "clock": clock.check_clock_skew,
        "ports": ports.check_ports_and_addresses,
        "processes": processes.check_processes,
        "memory": memory.check_heap_sharing,
        "package": package.check_age,
        "ledger": ledger.check_ledger_hash_chain,
        "ca": authority.check_ca_expiry_and_lock_state,
        "certificate": certificate.check_live_cert_key_chain_and_expiry,
        "survival": ca_outage_tolerance.check_outage_tolerance,
        "served": services.check_served_certificates,
        "deployments": services.check_deployments,
        "sources": services.check_sources,
        "sites": services.check_sites,
        "names": names.check_service_names,
        "units": services.check_units,
        "containers": services.check_containers,
        "revocation": revocation.check_services_use_current_crl,
        "crl-url": crl_url.check_crl_distribution_point,
        "hooks": hooks.check_hooks,
        "trust": trust.check_trust_stores,
        "ssh": ssh.check_ssh,
        "mesh": failover.check_mesh_membership,
        "discovery": failover.check_peer_discovery,
        "standby": failover.check_standby_readiness,
        "acme": acme.check_dns_and_reachability,
        "health": health.check_health,
    }
)
LOCAL_CHECKS = frozenset({"settings", "disk", "files", "processes", "ledger", "health"})
"""The others call hosts and services, or judge a CA that serves, which a restore may not."""


def run_checks(node: DoctorContext, skipped: Collection[str]) -> Iterator[Finding]:
    """Yield the findings of all checks. A check that raises becomes a failed finding."""
    if rehearsal.is_marked(node.cli.home) or (node.status is not None and node.status.node.held):
        skipped = {*skipped, *(CHECKS.keys() - LOCAL_CHECKS - {"mesh"})}
    node.settled_checks = set(skipped)
    for name, check in CHECKS.items():
        if name in skipped:
            continue
        try:
            for finding in check(node):
                if finding.state in {"warn", "fail"}:
                    node.settled_checks.add(name)
                yield finding
        except MeshError as error:
            yield Finding(name, "fail", error.detail, error.marked_hint)
        except OSError as error:
            yield Finding(name, "fail", f"cannot run this check: {error}")
