"""Give each member its name under the policy's host domain, such as `nas.lan`.

The name is stored with the member's other SANs, so TLS and SSH certificates, renewals and views
need no special case. Invariant: it is added only if no other holder has it. A member that cannot
have it still joins and renews.
"""

from collections.abc import Iterable, Iterator

import msgspec

from broker.common.sentences import Command
from broker.common.text import abbreviate_list
from broker.server.authority.keys.state import AuthorityState
from broker.server.authority.names import name_registry
from broker.server.engine.core.batch import Batch
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import MemberRow, MeshRow
from broker.server.rules.policy.names import is_permitted_san, make_host_domain_name
from broker.wire.hostname import SANS_MAX
from broker.wire.journal.facts import MemberRenamed
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning

SKIPPED_SHOWN = 5


class HostDomainChange(msgspec.Struct, frozen=True):
    """The members whose SANs change, with their new SANs, and the names that stay with others."""

    changes: tuple[tuple[MemberRow, tuple[str, ...]], ...] = ()
    skipped: tuple[str, ...] = ()

    def iter_warnings(self) -> Iterator[Problem]:
        if self.skipped:
            names = abbreviate_list(self.skipped, SKIPPED_SHOWN)
            yield build_warning(
                ProblemCode.POLICY_NAMES_SKIPPED,
                t"not added, because the name is taken or the certificate is full: {names}; to "
                t"add one later: {Command('certmesh host names HOST --add NAME')}",
            )


def add_name_if_free(
    ledger: Ledger, mesh: MeshRow, host: str, sans: tuple[str, ...], now: int
) -> tuple[str, ...]:
    """Return the SANs of a joining or renamed host, with its name under the host domain."""
    name = make_host_domain_name(host, mesh.policy.host_domain)
    if name in sans or not _fits(mesh, name, sans):
        return sans
    claim = name_registry.NameClaim("host", "", host, name)
    is_taken = not all(
        name_registry.is_shared_with_own_service(ledger, host, other)
        for other in name_registry.find_conflicting_name_claims(ledger, mesh, claim, now)
    )
    return sans if is_taken else (*sans, name)


def remove_name(sans: Iterable[str], host: str, domain: str) -> tuple[str, ...]:
    name = make_host_domain_name(host, domain)
    return tuple(san for san in sans if san != name)


def _fits(mesh: MeshRow, name: str, sans: tuple[str, ...]) -> bool:
    return len(sans) < SANS_MAX and is_permitted_san(name, names=mesh.policy.names, networks=())


def plan_change(ledger: Ledger, mesh: MeshRow, old_domain: str, now: int) -> HostDomainChange:
    """Plan to move every member from `old_domain` to the host domain of `mesh`.

    The members' names are compared in memory, because asking the name registry about each of
    thousands of members would take quadratic time.
    """
    members = ledger.list_active_members()
    kept = [remove_name(member.sans, member.host, old_domain) for member in members]
    held = {name for sans in kept for name in sans}
    changes = []
    skipped = []
    for member, sans in zip(members, kept, strict=True):
        name = make_host_domain_name(member.host, mesh.policy.host_domain)
        added: tuple[str, ...] = ()
        if name and name not in sans:
            is_taken = name_registry.is_held(ledger, mesh, name, held, now)
            if is_taken or not _fits(mesh, name, sans):
                skipped.append(name)
            else:
                added = (name,)
        if (*sans, *added) != member.sans:
            changes.append((member, (*sans, *added)))
    return HostDomainChange(tuple(changes), tuple(skipped))


def apply_plan(authority: AuthorityState, batch: Batch, plan: HostDomainChange, actor: str) -> None:
    """Journal the new SANs, and have each member renew."""
    for member, sans in plan.changes:
        fact = MemberRenamed(member.member_id, member.host, member.host, sans, member.endpoint)
        batch.append(fact, actor)
        authority.start_renewal(batch, member)
