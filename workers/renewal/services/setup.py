"""Turns a service's configuration into its supplier, its deployer and the deployer's rules."""

import contextlib
import socket
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from broker.common.deploy.messages import Source
from broker.common.deploy.service import SavedService, ServiceDescription, ServiceStatus
from broker.common.deploy.source_certificate import load_roots
from broker.common.host.addresses import is_local_address
from broker.common.settings.probe_target import parse_tls_probe_target
from workers.renewal import probe
from workers.renewal.certificate_deployer import CertificateDeployer
from workers.renewal.client_paths import ClientPaths
from workers.renewal.deployment.records import DeploymentRules
from workers.renewal.outcomes import PREVIOUS_CHAIN, ServedCertificate
from workers.renewal.services.context import NodeContext
from workers.renewal.services.hooks import ServiceHooks
from workers.renewal.services.issuance import Issuance
from workers.renewal.services.source_supplier import SourceSupplier
from workers.renewal.services.supplier import CertificateSupplier
from workers.shared.certificates.crl_lookup import CRL_FILE, RevokedSerials
from workers.shared.certificates.keyless_store import KeylessStore
from workers.shared.certificates.store import CertificateStore
from workers.shared.certificates.versions import READ_ERRORS


def build_supplier(
    node: NodeContext,
    saved: SavedService,
    deployer: CertificateDeployer,
    hooks: ServiceHooks,
    status: ServiceStatus,
) -> CertificateSupplier:
    if source := saved.config.source:
        return SourceSupplier(
            source, saved.request, deployer, hooks, status, node.settings.health.grace.s
        )
    return Issuance(node, saved, deployer, status)


def build_deployer(
    node: NodeContext,
    directory: Path,
    label: str,
    config: ServiceDescription,
    hooks: ServiceHooks,
) -> CertificateDeployer:
    policy = replace(node.settings.renewal, probe=config.probes)
    store = _open_store(directory, label, config, policy.keep_versions)
    revoked = RevokedSerials(node.paths.trust / CRL_FILE)
    probe_function = None
    if config.source and isinstance(store, KeylessStore):
        probe_function = partial(_probe_public, config.source, store, revoked)
    prober = probe.TLSPortProber(
        node.waiter,
        wait_ms=min(config.probe_wait_ms, probe.WAIT_MS),
        probe_function=probe_function,
        roots=node.roots,
        revoked_serials=revoked,
    )
    is_managed = bool(config.unit or config.container)
    rules = DeploymentRules(
        is_strict=False,
        is_device=not is_managed and not all(map(_is_on_this_host, config.probes)),
        is_watched=is_managed and bool(config.probes),
        restarts=config.restart,
        wait_ms=config.probe_wait_ms,
        is_slow=config.probe_wait_ms > probe.WAIT_MS,
        interval_ms=config.probe_interval_ms,
        backoff_min_ms=policy.backoff_min.ms,
        backoff_max_ms=policy.backoff_max.ms,
    )
    paths = tuple(ClientPaths(prober, target, store.directory, config) for target in config.probes)
    return CertificateDeployer(store, hooks, prober, policy, "", rules, paths)


def _open_store(
    directory: Path, label: str, config: ServiceDescription, keep: int
) -> CertificateStore:
    if config.source:
        return KeylessStore(directory, label, config.source.names)
    return CertificateStore(directory, label, keep, key_type=config.key, is_service=True)


def _probe_public(
    source: Source, store: KeylessStore, revoked: RevokedSerials, target: str, name: str
) -> ServedCertificate:
    """Probe as a client with the source's roots. The mesh's may be one, so its CRL applies."""
    served = probe.fetch_served_certificate(
        target, name, load_roots(source), revoked, is_public=True
    )
    replaced: set[str] = set()
    with contextlib.suppress(*READ_ERRORS):
        replaced = store.list_replaced_chains()
    # A server may build a chain of its own, so only one that we have replaced shows a fault.
    first, *others = (
        replace(one, problem=PREVIOUS_CHAIN, has_previous_chain=True)
        if one.chain in replaced and not one.problem
        else one
        for one in (served, *served.others)
    )
    return replace(first, others=tuple(others))


def _is_on_this_host(target: str) -> bool:
    try:
        found = socket.getaddrinfo(parse_tls_probe_target(target).host, None)
    except OSError, ValueError:
        return False
    return any(is_local_address(str(address[0])) for *_, address in found)
