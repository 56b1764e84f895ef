"""`python -m broker create SETTINGS`: create a CA, its first journal rows and the membership.

The membership file is written last and is the commit point. Files left by an interrupted attempt
are moved to a separate directory; they are never reused or deleted.
"""

import os
import secrets
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec.structs import replace

from broker.common import path_checks, public_ranges
from broker.common.clock import boottime_ms, wall_clock_s
from broker.common.display.formatting import format_datetime
from broker.common.errors import MeshExistsError, NameNotAllowedError
from broker.common.host.addresses import detect_addresses, get_bridge_or_loopback_addresses
from broker.common.runtime.files import ensure_private_directory
from broker.common.runtime.paths import Paths
from broker.common.sentences import Command
from broker.common.settings.sections import Settings
from broker.common.text import normalize_text
from broker.server.authority.changes.external_path_check import require_external_chain_usable
from broker.server.authority.keys.vault import (
    INACTIVE_PREFIX,
    create_ca_key_directory,
    write_key_slot_secret,
)
from broker.server.authority.signing.issue import SERIAL_BYTES, make_serial_from_random_bytes
from broker.server.engine.core.lock import hold_broker_lock
from broker.server.engine.node.endpoints import build_endpoint
from broker.server.engine.node.ledger_factory import open_local_ledger
from broker.server.engine.node.membership import (
    get_local_node_name,
    read_membership,
    write_membership,
)
from broker.server.ledger.ledger import Ledger
from broker.server.rules.pki import external_root, recovery_kit, shared_root_key
from broker.server.rules.pki.authority import (
    CAProfile,
    CreatedAuthority,
    compute_sha256_fingerprint,
    create_authority,
    der_to_pem,
)
from broker.server.rules.pki.external_constraints import ExternalChain
from broker.server.rules.pki.issuer import Issuer
from broker.server.rules.pki.seal import SealedKeys, encrypt_new_ca_keys
from broker.server.rules.pki.seal_format import make_argon2_cost
from broker.server.rules.pki.totp import build_otpauth_uri, format_totp_key
from broker.server.rules.policy import ca_outage_budget, renewal_schedule, rules
from broker.server.rules.policy.names import (
    check_mesh_name_is_dns_label,
    make_host_domain_name,
    make_mesh_internal_domain,
    validate_joining_host_name,
)
from broker.server.subcommands.json_command import run_json_command
from broker.wire.authority.ca import CreateMeshParams, CreateMeshResult
from broker.wire.authority.policy import Policy, normalize_crl_url
from broker.wire.authority.recovery_kit import format_kit_id
from broker.wire.journal.facts import MemberJoined, MeshCreated, RootCrossSigned
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning, list_texts
from broker.wire.node import Membership, NodeEndpoint

PASSPHRASE_LENGTH_MIN = 12
TOTP_SECRET_BYTES = 20
CREDENTIAL_BYTES = 32
UNFINISHED_PREFIX = "unfinished-"


def run_create_mesh_command(settings: Settings, paths: Paths) -> int:
    """Read a `CreateMeshParams` from stdin, create the mesh and print the `CreateMeshResult`."""

    def run() -> CreateMeshResult:
        request = msgspec.json.decode(sys.stdin.buffer.read(), type=CreateMeshParams)
        with hold_broker_lock(paths.lock):
            return create_mesh(settings, paths, request)

    return run_json_command(run)


def create_mesh(settings: Settings, paths: Paths, request: CreateMeshParams) -> CreateMeshResult:
    """Atomically create everything that the first primary needs.

    Raises:
        MeshExistsError: This node is already in a mesh; nothing was changed.
        NameNotAllowedError: The mesh name or host name is invalid.
    """
    if read_membership(paths) is not None:
        raise MeshExistsError(
            "this host is already in a mesh",
            hint=t"to see which one, run: {Command('certmesh status')}",
        )
    check_mesh_name_is_dns_label(request.name)
    if len(normalize_text(request.passphrase)) < PASSPHRASE_LENGTH_MIN:
        raise NameNotAllowedError(
            f"the passphrase must have at least {PASSPHRASE_LENGTH_MIN} characters",
            hint="use a longer one, or omit it to have a six-word passphrase generated",
        )
    request = replace(request, policy=_build_initial_policy(request))
    host = validate_joining_host_name(
        get_local_node_name(settings), make_mesh_internal_domain(request.name)
    )
    endpoint = build_endpoint(
        settings,
        host,
        make_mesh_internal_domain(request.name),
        detect_addresses() or get_bridge_or_loopback_addresses(),
    )
    sans = _build_first_node_sans(
        settings, request.policy, endpoint, make_mesh_internal_domain(request.name)
    )
    move_aside_interrupted_setup_files(paths)
    ensure_private_directory(paths.data)
    mesh_id = secrets.token_hex(16)
    now = wall_clock_s()
    external_chain = (
        external_root.build_chain_to_external_root(request.outside, request.outside_key)
        if request.outside
        else ()
    )
    external_root.require_chain_valid_at(external_chain, now)
    names = external_root.get_ca_subjects_for_path_length(external_chain)
    serials = (_generate_certificate_serial(), _generate_certificate_serial())
    authority = create_authority(
        CAProfile(
            mesh_id=mesh_id,
            mesh_name=request.name,
            permitted_names=request.policy.names,
            permitted_networks=request.policy.networks,
            root_lifetime_s=settings.ca.root_lifetime.s,
            issuer_lifetime_s=settings.ca.issuer_lifetime.s,
            critical_constraints=request.critical_constraints,
            root_kind=request.root_kind,
            crl_url=request.policy.crl_url,
        ),
        now=now,
        serials=serials,
        root_subject=names.root,
        issuing_subject=names.issuing,
    )
    cross_facts = _build_external_root_journal_records(
        external_chain, request.outside_key, authority
    )
    cross_warnings = [
        problem
        for fact in cross_facts
        for problem in _check_external_chain(fact, authority, request, now, paths)
    ]
    totp = os.urandom(TOTP_SECRET_BYTES)
    recovery = os.urandom(recovery_kit.RECOVERY_BYTES)
    sealed = _write_ca_key_directory(settings, paths, authority, mesh_id, totp, request, recovery)
    pin = compute_sha256_fingerprint(authority.root)
    member_id = secrets.token_hex(16)
    created = MeshCreated(
        mesh_id=mesh_id,
        name=request.name,
        domain=make_mesh_internal_domain(request.name),
        pin=pin,
        enrollment_open=request.enrollment_open,
        approval=request.policy.approval,
        names=request.policy.names,
        networks=request.policy.networks,
        policy=request.policy,
        root_crl=authority.root_crl,
        backup_copies=request.backup_copies,
        reporters=request.reporters,
        recovery_key=recovery_kit.derive_recovery_public_key(recovery),
        sealed_root_key=shared_root_key.encrypt_with_secret(
            authority.root, authority.root_key, sealed, recovery, os.urandom
        ),
    )
    joined = MemberJoined(
        member_id=member_id,
        host=endpoint.host,
        sans=sans,
        role="primary",
        endpoint=endpoint,
        method="init",
    )
    _write_initial_ledger(settings, paths, endpoint.host, (created, joined, *cross_facts))
    write_membership(
        paths,
        Membership(
            mesh_id=mesh_id,
            mesh_name=request.name,
            pin=pin,
            root_pem=der_to_pem(authority.root),
            host=host,
            member_id=member_id,
            server_name=endpoint.server_name,
            primary=endpoint,
        ),
    )
    problems = (
        *_collect_policy_warnings(settings, request),
        *external_root.list_tls_client_compatibility_warnings(
            names, signs=bool(request.outside_key)
        ),
        *cross_warnings,
    )
    return CreateMeshResult(
        mesh_id=mesh_id,
        name=request.name,
        domain=make_mesh_internal_domain(request.name),
        pin=pin,
        host=host,
        totp_uri=build_otpauth_uri(totp, f"{request.name} {format_datetime(wall_clock_s())}"),
        totp_key=format_totp_key(totp),
        recovery=recovery_kit.format_recovery_secret(recovery),
        kit_id=format_kit_id(recovery_kit.derive_recovery_public_key(recovery)),
        warnings=list_texts(problems),
        problems=problems,
        permitted_names=request.policy.names,
        permitted_networks=request.policy.networks,
        host_domain=request.policy.host_domain,
    )


def _build_initial_policy(request: CreateMeshParams) -> Policy:
    host_domain = request.host_domain and rules.normalize_host_domain(request.host_domain)
    domains = (*request.domains, host_domain) if host_domain else request.domains
    policy = rules.add_domains_and_networks(request.policy, domains, request.networks)
    policy = replace(policy, crl_url=normalize_crl_url(request.crl_url), host_domain=host_domain)
    public_ranges.require_limited((*policy.names, policy.host_domain), policy.networks)
    rules.check_host_domain(policy, make_mesh_internal_domain(request.name))
    return policy


def _build_external_root_journal_records(
    external_chain: tuple[bytes, ...], key: bytes, authority: CreatedAuthority
) -> tuple[RootCrossSigned, ...]:
    """Return the journal record for the external root, with a cross-signature if `key` is given."""
    if not external_chain:
        return ()
    pin = compute_sha256_fingerprint(authority.root)
    cross = b""
    if key:
        serials = (_generate_certificate_serial(), _generate_certificate_serial())
        mesh_chain = (authority.root, authority.issuing)
        cross = external_root.cross_sign_mesh_root(external_chain, key, mesh_chain, serials)
    return (RootCrossSigned(pin, external_chain[-1] if cross else b"".join(external_chain), cross),)


def _check_external_chain(
    fact: RootCrossSigned, ca: CreatedAuthority, request: CreateMeshParams, now: int, paths: Paths
) -> Iterator[Problem]:
    """Reject a chain that no client would accept, and return warnings about partial failures."""
    issuer = Issuer.open(root=ca.root, issuing=ca.issuing, issuing_key=ca.issuing_key)
    policy = request.policy
    domain = make_mesh_internal_domain(request.name)
    require_external_chain_usable(issuer, policy, (fact.cross, fact.root), now, paths.data)
    chain = ExternalChain(fact.cross, fact.root)
    return chain.iter_warnings((*policy.names, *policy.networks), domain, ca.issuing)


def _collect_policy_warnings(settings: Settings, request: CreateMeshParams) -> tuple[Problem, ...]:
    """Return warnings about a valid policy that the operator should see before any host joins."""
    every_ms = settings.renewal.attempt_every.ms
    attempts = renewal_schedule.suggest_fix_for_few_attempts(request.policy, every_ms)
    advice = {
        ProblemCode.OUTAGE_AT_RISK: ca_outage_budget.suggest_settings(request.policy),
        ProblemCode.POLICY_FEW_ATTEMPTS: attempts,
    }
    return tuple(build_warning(code, text) for code, text in advice.items() if text)


def _build_first_node_sans(
    settings: Settings, policy: Policy, endpoint: NodeEndpoint, domain: str
) -> tuple[str, ...]:
    """Return the first node's SANs, checking up front that the CA can issue its own certificate."""
    extra = (
        *filter(None, [make_host_domain_name(endpoint.host, policy.host_domain)]),
        *settings.node.sans,
    )
    sans = rules.build_policy_allowed_host_sans(
        policy, endpoint.host, domain, endpoint.addresses, extra
    )
    # Wildcards can only be granted by an operator's invite; a host cannot claim one for itself.
    # There is no CA to reissue yet, and `init` takes the same options.
    rules.require_sans_allowed(
        replace(policy, wildcards=False), domain, sans, remedy="repeat init with"
    )
    return sans


def move_aside_interrupted_setup_files(paths: Paths) -> None:
    """Move the files of an interrupted create or restore into an `unfinished-*` directory."""
    node_files = (paths.authority, paths.ledger, paths.archive, paths.ca_unlock_secret_file)
    leftovers = [path for path in node_files if path_checks.exists(path)]
    # Inactive CAs of a rollover, which an interrupted restore may already have written.
    leftovers += sorted(paths.data.glob(f"{paths.authority.name}.{INACTIVE_PREFIX}*"))
    if not leftovers:
        return
    destination = paths.data / f"{UNFINISHED_PREFIX}{boottime_ms()}"
    ensure_private_directory(destination)
    for path in leftovers:
        path.rename(destination / path.name)
        for suffix in ("-wal", "-shm"):
            sidecar = Path(f"{path}{suffix}")
            if path_checks.exists(sidecar):
                sidecar.rename(destination / sidecar.name)


def _write_ca_key_directory(
    settings: Settings,
    paths: Paths,
    authority: CreatedAuthority,
    mesh_id: str,
    totp: bytes,
    request: CreateMeshParams,
    recovery: bytes,
) -> SealedKeys:
    credential = (
        os.urandom(CREDENTIAL_BYTES) if request.credential and request.policy.unattended else None
    )
    sealed = encrypt_new_ca_keys(
        authority,
        mesh_id=mesh_id,
        totp_secret=totp,
        passphrase=request.passphrase.encode(),
        credential=credential,
        kdf=make_argon2_cost(settings.ca.kdf_memory, settings.ca.kdf_passes),
        entropy=os.urandom,
        now=wall_clock_s(),
        recovery=recovery,
    )
    if credential is not None:
        ensure_private_directory(paths.ca_unlock_secret_file.parent)
        write_key_slot_secret(paths.ca_unlock_secret_file, credential)
    create_ca_key_directory(paths.authority, authority, sealed)
    return sealed


def _write_initial_ledger(
    settings: Settings,
    paths: Paths,
    host: str,
    facts: tuple[MeshCreated | MemberJoined | RootCrossSigned, ...],
) -> None:
    now = wall_clock_s()
    ledger = open_local_ledger(settings, paths, node=host)
    try:
        _require_empty_ledger(ledger)
        ledger.begin()
        for fact in facts:
            ledger.append(fact, actor="init", now=now)
        ledger.commit()
    finally:
        ledger.close()


def _require_empty_ledger(ledger: Ledger) -> None:
    mesh = ledger.mesh()
    if mesh is not None:
        raise MeshExistsError(
            f"the database in broker.database already contains the ledger of mesh {mesh.name}",
            hint="use a different database, or drop this one if that mesh was never fully created",
        )


def _generate_certificate_serial() -> int:
    return make_serial_from_random_bytes(os.urandom(SERIAL_BYTES))
