"""Show and change the mesh-wide policy, and report which members violate it.

A mesh of 100,000 members cannot be checked in one iteration of the event loop. The scan therefore
runs in bounded steps, and the loop handles other requests in between.
"""

from collections.abc import Callable, Iterable, Iterator

import msgspec
from msgspec.structs import replace

from broker.common import errors, public_ranges
from broker.common.certfiles.ca_certificate import CRL_PATH, get_crl_url
from broker.common.display.formatting import format_date
from broker.common.runtime.log_events import EventName
from broker.common.runtime.logs import log
from broker.common.sentences import Command
from broker.common.text import TEXT_LENGTH_MAX
from broker.common.units import UnixSeconds
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.names import host_domain, lifetime_warnings
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import DEFERRED, Caller, DeferredReply
from broker.server.engine.core.handler import handler
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MeshRow
from broker.server.rules.pki.chain import parse_der_certificate
from broker.server.rules.pki.profile import read_issuer_constraints
from broker.server.rules.policy import renewal_schedule, rules
from broker.wire.authority.key_slots import UNATTENDED_SLOT_KINDS
from broker.wire.authority.policy import (
    GetPolicy,
    Policy,
    PolicyView,
    PolicyViolationEntry,
    SetPolicy,
)
from broker.wire.authority.profiles import PROFILES_WITHOUT_CODES
from broker.wire.codec import convert_error_to_reply
from broker.wire.command_spans import pack
from broker.wire.ids import Service
from broker.wire.journal.facts import PolicyChanged
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning, list_texts

MEMBERS_PER_STEP = 200
"""Members checked per step, which takes 2 to 5 ms on a single-board computer."""


INLINE_STEPS_MAX = 2
"""A scan that needs at most this many steps completes within the current batch."""


VIOLATIONS_LISTED_MAX = 100
"""Maximum number of violations listed in a reply; the rest are only counted."""


class PolicyViolationScan(msgspec.Struct):
    """An incremental search for members that violate a policy.

    The next step resumes after the member ID in `after`.
    """

    policy: Policy
    domain: str
    after: str = ""
    total: int = 0
    _found: list[PolicyViolationEntry] = msgspec.field(default_factory=list)

    @property
    def violations(self) -> tuple[PolicyViolationEntry, ...]:
        """The first `VIOLATIONS_LISTED_MAX` violations, sorted by host."""
        return tuple(
            sorted(self._found, key=lambda line: (line.host, line.member_id))[
                :VIOLATIONS_LISTED_MAX
            ]
        )

    def scan_next_page_of_members(self, ledger: Ledger) -> bool:
        """Check the next page of members and return whether the scan is complete."""
        page = ledger.member_names_page(self.after, MEMBERS_PER_STEP)
        for member_id, host, sans, active in page:
            disallowed = (
                rules.find_disallowed_sans(self.policy, self.domain, sans) if active else ()
            )
            if disallowed:
                self.total += 1
                self._found.append(PolicyViolationEntry(host, member_id, disallowed))
        self._found = list(self.violations)
        if page:
            self.after = page[-1][0]
        return len(page) < MEMBERS_PER_STEP


ScanCallback = Callable[[Batch, PolicyViolationScan], PolicyView]


def scan_for_policy_violations(
    authority: AuthorityState,
    batch: Batch,
    caller: Caller,
    scan: PolicyViolationScan,
    on_done: ScanCallback,
) -> PolicyView | DeferredReply:
    """Run a policy scan and reply with the result of `on_done`, deferred if the mesh is large.

    `on_done` runs in the batch that completes the scan and may write. It must recheck any state
    that it relied on when the scan started.

    Raises:
        BusyError: The background queue is full.
    """
    if caller.request_id in authority.core.waiting:
        authority.core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
        return DEFERRED
    for _ in range(INLINE_STEPS_MAX):
        if scan.scan_next_page_of_members(authority.ledger):
            return on_done(batch, scan)
    _schedule_next_violation_scan_page(authority, caller, scan, on_done)
    authority.core.defer_reply(caller, caller.now_ms + caller.ttl_ms)
    return DEFERRED


def _schedule_next_violation_scan_page(
    authority: AuthorityState, caller: Caller, scan: PolicyViolationScan, on_done: ScanCallback
) -> None:
    # The job is a no-op: going through the background queue lets waiting requests run first.
    if not authority.core.background.submit(
        lambda: None,
        lambda batch, _: _continue_violation_scan(authority, batch, caller, scan, on_done),
    ):
        raise errors.BusyError("too many background jobs are queued", retry_after_ms=1000)


def _continue_violation_scan(
    authority: AuthorityState,
    batch: Batch,
    caller: Caller,
    scan: PolicyViolationScan,
    on_done: ScanCallback,
) -> None:
    core = authority.core
    if caller.request_id not in core.waiting:
        return  # the request timed out, and nothing was changed
    try:
        if not scan.scan_next_page_of_members(authority.ledger):
            _schedule_next_violation_scan_page(authority, caller, scan, on_done)
            return
        facts_before = len(batch.facts)
        reply = on_done(batch, scan)
        if len(batch.facts) > facts_before:
            batch.record_forwarding(caller)
    except errors.StorageError as failure:
        core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(failure))
        raise
    except errors.MeshError as error:
        core.resolve_deferred_reply(caller.request_id, convert_error_to_reply(error))
        return
    batch.after_commit.append(lambda: core.resolve_deferred_reply(caller.request_id, reply))
    batch.on_rollback.append(
        lambda: core.resolve_deferred_reply(
            caller.request_id, convert_error_to_reply(errors.StorageError("nothing was changed"))
        )
    )


def get_issuing_ca_constraints(authority: AuthorityState) -> rules.IssuerPolicyLimits:
    """Return the limits set by this node's issuing certificate, even if the CA is locked.

    Raises:
        NotFoundError: This standby has not received the CA key yet.
    """
    vault = authority.keys.vault
    if vault is None:
        raise errors.NotFoundError(
            f"{authority.node.host} does not have the CA key yet",
            hint=t"{Command('certmesh standby sync')}, then try again",
        )
    return read_from_name_constraints(vault.issuing)


def read_from_name_constraints(der: bytes) -> rules.IssuerPolicyLimits:
    """Return the limits that a name-constrained CA certificate places on a policy."""
    certificate = parse_der_certificate(der)
    constraints = read_issuer_constraints(certificate)
    networks = tuple(map(str, constraints.networks))
    return rules.IssuerPolicyLimits(
        constraints.names, networks, constraints.not_after, get_crl_url(certificate)
    )


def update_from_reissued_ca(policy: Policy, old: bytes, new: bytes) -> Policy:
    """Return `policy` updated with the name constraints and CRL URL of a reissued CA certificate.

    Only what the issuing certificate `new` adds to or changes in `old` is applied.

    This is how a reissue on a standby, which cannot write to the journal, reaches the policy.
    """
    before = read_from_name_constraints(old)
    after = read_from_name_constraints(new)
    widened = rules.add_domains_and_networks(policy, *list_added_constraints(old, new))
    crl_url = after.crl_url if after.crl_url != before.crl_url else policy.crl_url
    return replace(widened, crl_url=crl_url)


def list_added_constraints(old: bytes, new: bytes) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the domains and networks that the intermediate `new` permits, and `old` does not."""
    after = read_from_name_constraints(new)
    permitted = Policy(names=format_permitted_domains(after), networks=after.networks)
    return rules.find_names_outside_constraints(permitted, read_from_name_constraints(old))


def require_additions_limited(old: Policy, new: Policy) -> None:
    """Refuse a public suffix or a vast network that `new` has, and `old` did not."""
    names = [name for name in new.names if name not in old.names]
    if new.host_domain not in {"", old.host_domain}:
        names.append(new.host_domain)
    public_ranges.require_limited(names, (net for net in new.networks if net not in old.networks))


def journal_policy_change(batch: Batch, old: Policy, new: Policy, operator: str) -> None:
    """Record the new policy, unless it equals the old one."""
    if changed := rules.list_changed_policy_fields(old, new):
        batch.append(PolicyChanged(new, changed), operator)
        batch.after_commit.append(
            lambda: log(EventName.POLICY_CHANGED, fields=",".join(changed), operator=operator)
        )


def format_permitted_domains(bounds: rules.IssuerPolicyLimits) -> tuple[str, ...]:
    """Return the permitted domains in policy notation (`*.domain`)."""
    return tuple(f"*.{name}" for name in bounds.names)


@handler(by=Service.CONSOLE)
def get_policy(
    authority: AuthorityState, batch: Batch, caller: Caller, _request: GetPolicy
) -> PolicyView | DeferredReply:
    """Return the active policy and the members that violate it."""
    mesh = authority.node.require_key_holder_role()

    def build_reply(_batch: Batch, scan: PolicyViolationScan) -> PolicyView:
        return _build_policy_view(authority, caller.now, mesh, scan, ())

    scan = PolicyViolationScan(mesh.policy, mesh.domain)
    return scan_for_policy_violations(authority, batch, caller, scan, build_reply)


@handler(by=Service.CONSOLE, remembered=True, decision=True)
def set_policy(
    authority: AuthorityState, batch: Batch, caller: Caller, request: SetPolicy
) -> PolicyView | DeferredReply:
    """Change the policy, or preview the change in a dry run.

    Members that violate the new policy keep their certificates until they expire, but cannot renew
    them.

    Raises:
        PolicyRefusedError: The policy is invalid, exceeds the issuing certificate's constraints, or
            would prevent this primary from renewing its certificate.
        ConflictError: The policy was changed by another request during the scan.
    """
    node = authority.node
    mesh = node.require_active_primary_role()
    node.require_no_other_primary_possible(caller.now_ms)
    new_policy = rules.apply_policy_patch(mesh.policy, request.patch)
    require_additions_limited(mesh.policy, new_policy)
    rules.check_within_constraints(new_policy, get_issuing_ca_constraints(authority))
    rules.check_host_domain(new_policy, mesh.domain)
    _check_allows_primary_names(authority, mesh, new_policy)
    changed = rules.list_changed_policy_fields(mesh.policy, new_policy)

    def apply_policy_and_reply(final_batch: Batch, scan: PolicyViolationScan) -> PolicyView:
        current = node.require_active_primary_role()
        node.require_no_other_primary_possible(caller.now_ms)
        if current.policy != mesh.policy:
            raise errors.ConflictError(
                "the policy was changed by another request in the meantime",
                hint=Command("certmesh ca policy show"),
            )
        plan = host_domain.HostDomainChange()
        if "host_domain" in changed:
            new_mesh = replace(mesh, policy=new_policy)
            old_domain = mesh.policy.host_domain
            plan = host_domain.plan_change(authority.ledger, new_mesh, old_domain, caller.now)
        notes = lifetime_warnings.iter_warnings(
            authority.ledger, mesh.policy.leaf_lifetime_s, new_policy.leaf_lifetime_s
        )
        if not request.dry_run:
            journal_policy_change(final_batch, mesh.policy, new_policy, request.operator)
            host_domain.apply_plan(authority, final_batch, plan, request.operator)
        view = _build_policy_view(authority, caller.now, mesh, scan, changed)
        return _with_warnings(view, (*view.problems, *plan.iter_warnings(), *notes))

    return scan_for_policy_violations(
        authority,
        batch,
        caller,
        PolicyViolationScan(new_policy, mesh.domain),
        apply_policy_and_reply,
    )


def _check_allows_primary_names(
    authority: AuthorityState, mesh: MeshRow, new_policy: Policy
) -> None:
    """Reject a policy under which the primary could not renew its own certificate."""
    assert authority.node.membership is not None
    primary = authority.ledger.member(authority.node.membership.member_id)
    if primary is None:
        return
    before = rules.find_disallowed_sans(mesh.policy, mesh.domain, primary.sans)
    newly_disallowed = [
        name
        for name in rules.find_disallowed_sans(new_policy, mesh.domain, primary.sans)
        if name not in before
    ]
    if newly_disallowed:
        raise errors.PolicyRefusedError(
            f"the new policy would not allow {', '.join(newly_disallowed[:8])}, so the primary "
            f"{authority.node.host} could not renew its own certificate",
            hint="keep these names and networks in the policy",
        )


def _build_policy_view(
    authority: AuthorityState,
    now: UnixSeconds,
    mesh: MeshRow,
    scan: PolicyViolationScan,
    changed: tuple[str, ...],
) -> PolicyView:
    bounds = get_issuing_ca_constraints(authority)
    attempts = renewal_schedule.suggest_fix_for_few_attempts(
        scan.policy, authority.settings.renewal.attempt_every.ms
    )
    warnings = (
        *rules.list_risky_policy_warnings(scan.policy, bounds, now),
        *([build_warning(ProblemCode.POLICY_FEW_ATTEMPTS, attempts)] if attempts else []),
        *_node_warnings(authority, mesh, scan.policy),
        *build_crl_url_change_warning(authority, mesh.policy, scan.policy, now),
    )
    view = PolicyView(
        policy=scan.policy,
        permitted_names=format_permitted_domains(bounds),
        permitted_networks=bounds.networks,
        term=authority.node.term,
        changed=changed,
        outside=scan.violations,
        outside_total=scan.total,
    )
    return _with_warnings(view, warnings)


def _with_warnings(view: PolicyView, warnings: Iterable[Problem]) -> PolicyView:
    problems = tuple(
        replace(each, **pack(text=each.marked_text.cut(TEXT_LENGTH_MAX))) for each in warnings
    )
    return replace(view, warnings=list_texts(problems), problems=problems)


def build_crl_url_change_warning(
    authority: AuthorityState, old: Policy, new: Policy, now: UnixSeconds
) -> tuple[Problem, ...]:
    """If the CRL URL changes, return a warning that says how long the old one is needed."""
    if old.crl_url in {"", new.crl_url}:
        return ()
    prefix = f"{old.crl_url}{CRL_PATH}".encode()
    until = authority.ledger.find_last_expiry_of_certs_containing_bytes(prefix, now)
    text = f"keep serving {old.crl_url}: certificates that name it are valid until "
    return (
        (build_warning(ProblemCode.CRL_OLD_URL_NEEDED, text + format_date(until)),) if until else ()
    )


def _node_warnings(authority: AuthorityState, mesh: MeshRow, policy: Policy) -> Iterator[Problem]:
    """Yield a warning for each mismatch between the policy and this node's configuration."""
    vault = authority.keys.vault
    if vault is not None and not policy.unattended:
        slots = [slot for slot in vault.sealed.slots if slot.kind in UNATTENDED_SLOT_KINDS]
        for slot in slots:
            yield build_warning(
                ProblemCode.POLICY_UNATTENDED_SLOT,
                t"{authority.node.host} still unlocks the CA unattended with a {slot.kind} slot: "
                t"{Command(f'certmesh ca slot remove {slot.slot_id}')}",
            )
    if policy.approval and authority.settings.approval.decider == "deny":
        yield build_warning(
            ProblemCode.POLICY_APPROVAL_DENIED,
            f"TOTP enrollments require approval, but {authority.node.host} denies them all: set "
            '[approval] decider = "queue" in its settings and restart it',
        )
    if policy.approval != mesh.approval and not policy.approval and mesh.enrollment_open:
        yield build_warning(
            ProblemCode.POLICY_NO_APPROVAL,
            "enrollment is open and requires no approval: a TOTP code alone enrolls a host",
        )
    is_new_profile = policy.profile != mesh.policy.profile
    if is_new_profile and policy.profile in PROFILES_WITHOUT_CODES and mesh.enrollment_open:
        yield build_warning(
            ProblemCode.POLICY_ENROLLMENT_DIFFERS,
            t"profile {policy.profile} expects enrollment to be closed: "
            t"{Command('certmesh enrollment close')}",
        )
    for holder in authority.ledger.list_ca_key_holders():
        if rules.find_disallowed_sans(policy, mesh.domain, holder.sans):
            yield build_warning(
                ProblemCode.POLICY_HOLDER_EXCLUDED,
                f"{holder.host} holds the CA key but could not renew its certificate under this "
                "policy",
                holder.host,
            )
