"""Report which external root has cross-signed the active CA, until when, and for whom."""

from collections.abc import Iterable

from broker.common.certfiles.ca_certificate import has_critical_name_constraints
from broker.common.certfiles.contents import read_subject
from broker.common.certfiles.pem import split_concatenated_der
from broker.common.sentences import Command
from broker.common.text import replace_unprintable
from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.keys.vault import StoredCA
from broker.server.engine.node.cache import CrossSignedChain
from broker.server.ledger.rows import MeshRow
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.external_constraints import ExternalChain
from broker.server.rules.pki.external_root import has_path_length_constraint
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning

MIN_CAPPED_LIFETIME_S = 30 * 86_400
"""Leaf certificates are shortened to expire with the cross-signature, but never below this."""


def find_last_expiring_external_chain(authority: AuthorityState) -> CrossSignedChain | None:
    """Return the chain to an external root that expires last."""
    chains = (chain for chain in authority.node.get_cross_signed_chains() if chain.root)
    return max(chains, key=lambda chain: chain.ends_at, default=None)


def get_cutoff_time(authority: AuthorityState, chain: CrossSignedChain) -> UnixSeconds:
    """Return the last time at which a new leaf can still include the cross-signed chain.

    Leaf certificates issued later outlive the cross-signed certificate, so it is omitted from their
    chains, and devices that trust only the external root reject them.
    """
    mesh = authority.node.get_mesh_row()
    lifetime_s = (
        MIN_CAPPED_LIFETIME_S
        if mesh is None
        else min(MIN_CAPPED_LIFETIME_S, mesh.policy.leaf_lifetime_s)
    )
    return UnixSeconds(chain.ends_at - lifetime_s)


def get_signer_and_expiry(authority: AuthorityState, pin: str) -> tuple[str, UnixSeconds | None]:
    """Return the external root's name and until when its cross-signature is usable.

    The time is None if a cross-signature was requested but has not been installed.
    """
    chain = find_last_expiring_external_chain(authority)
    if chain is not None:
        return _format_root_subject(chain.root), get_cutoff_time(authority, chain)
    external = authority.ledger.get_external_root(pin)
    return ("" if external is None else _format_root_subject(external.root)), None


def list_chain_compatibility_warnings(
    authority: AuthorityState, mesh: MeshRow, vault: StoredCA
) -> tuple[Problem, ...]:
    """Return a warning for each kind of client that will reject the mesh's certificates."""
    warnings = []
    root = parse_der_certificate(vault.root)
    issuing = parse_der_certificate(vault.issuing)
    if has_critical_name_constraints(root) and not has_critical_name_constraints(issuing):
        warnings.append(
            build_warning(
                ProblemCode.CA_CONSTRAINTS_CRITICAL,
                t"the root's name constraints are still critical, so Mbed TLS cannot load it; to "
                t"replace it: {Command('certmesh ca rollover start')}",
            )
        )
    if chain := find_last_expiring_external_chain(authority):
        allowed = (*mesh.policy.names, *mesh.policy.networks)
        external = ExternalChain(chain.cross, chain.root)
        warnings += external.iter_warnings(allowed, mesh.domain, vault.issuing)
    return tuple(warnings)


def list_external_name_constraint_warnings(
    authority: AuthorityState, names: Iterable[str]
) -> tuple[Problem, ...]:
    """Return a warning if an external root's name constraints exclude one of these names."""
    chain = find_last_expiring_external_chain(authority)
    if chain is None:
        return ()
    return ExternalChain(chain.cross, chain.root).describe_name_constraint_violations(
        names, "this certificate"
    )


def find_domain_that_all_cas_permit(authority: AuthorityState) -> str:
    """Return a domain that the intermediate and any external root permit, ideally the mesh's."""
    own = authority.node.require_key_holder_role().domain
    permitted = authority.get_unlocked_issuer_or_raise().facts.names
    domains = [own] if any(f".{own}".endswith(f".{name}") for name in permitted) else []
    domains += permitted
    chain = find_last_expiring_external_chain(authority)
    name = ExternalChain(chain.cross, chain.root).find_permitted_dns_name(domains) if chain else ""
    return name.partition(".")[2] or next(iter(domains), "")


def external_chain_limits_path_length(authority: AuthorityState, pin: str) -> bool:
    """Return whether the external root's chain has a path length constraint."""
    external = authority.ledger.get_external_root(pin)
    return (
        external is not None
        and bool(external.cross)
        and has_path_length_constraint(external.cross, external.root)
    )


def _format_root_subject(root: bytes) -> str:
    return replace_unprintable(read_subject(split_concatenated_der(root)[-1]))
