"""The limits on a trust bundle's revocation lists, and what happens at them.

Invariant: no list is cut silently. The bundle names each list that is incomplete, and `status`
warns from `WARNING_FRACTION` of a limit on. There are three kinds of list:

- SSH hosts enforce the `ssh-*` lists and have no other source. A request that would overfill one is
  refused. A merge, a recovery, or the revocation of a member or an SSH CA cannot be refused; a
  node then keeps enforcing what it has seen.
- The CRL has all the serials, so their lists may be cut.
- The others only serve to recover revocations that a restore or a rollback has lost. They keep the
  newest, so only the revocations since the last backup count toward the warning.
"""

from collections import Counter
from collections.abc import Container, Iterator

from msgspec.structs import replace

from broker.common.errors import ConflictError
from broker.common.sentences import Command, Sentence, Wording
from broker.server.engine.node.logic import revocations
from broker.server.engine.node.state import NodeState
from broker.server.ledger.ledger import Ledger
from broker.wire.codec import MESSAGE_BYTES_MAX, encode_untagged_struct
from broker.wire.hosts.roster import TrustBundleContents
from broker.wire.journal.facts import AnyFact, SSHLabelRevoked, SSHRevoked
from broker.wire.monitoring.problems import (
    Action,
    Problem,
    ProblemCode,
    build_action,
    build_problem,
)
from broker.wire.revocation.reports import PROOF_BYTES_MAX

WARNING_FRACTION = 0.8
BODY_BYTES_MAX = MESSAGE_BYTES_MAX - 32_768
"""Leaves room for the signature, the issuing certificate and the message around the bundle."""
_EXPIRY_ADVICE = "entries leave the list when their certificates expire"
_ROLE_ADVICE = Sentence(
    t"to end someone's access, stop accepting the role ({Command('certmesh ssh enable --allow')}) "
    t"and sign the other users' keys for a new one"
)
_ADVICE: dict[str, Wording] = {
    "ssh-user-key": "revoking a label still ends its certificates; remove keys from "
    "authorized_keys yourself",
    "ssh-user-label": Sentence(
        t"{Command('certmesh ssh revoke')} then covers only known keys; {_ROLE_ADVICE}"
    ),
    "ssh-user-cert": Sentence(
        t"{_EXPIRY_ADVICE}; until then, revoke the label: {Command('certmesh ssh revoke LABEL')}"
    ),
    "ssh-host-key": "on clients, remove revoked hosts with: ssh-keygen -R HOST",
    "ssh-host-cert": _EXPIRY_ADVICE,
    revocations.SERIALS_LIST: f"the CRL stays complete, and {_EXPIRY_ADVICE}",
    revocations.OUTGROWN_LIST: f"the CRL stays complete, and {_EXPIRY_ADVICE}",
}
_RECOVERY_EVENTS = {
    revocations.MEMBER_KIND: ("member.revoked",),
    revocations.HOST_CERTIFICATE_KIND: ("certificate.revoked",),
    "guest": ("guest.revoked",),
    "name": ("guest.changed",),
    "person": ("login.blocked",),
    "account": ("acme.account_ended", "guest.revoked"),
    "key": ("certificate.revoked", "guest.revoked", "member.revoked"),
    "token": ("token.revoked", "dashboard.withdrawn"),
    revocations.GRANT_KIND: ("grant.withdrawn",),
    "invite": ("invite.revoked",),
    "kit": ("ca.kit_replaced",),
}
"""For each list that only a recovery needs, the journal events that can add to it."""
NOUNS = {
    "ssh-user-key": "SSH user keys",
    "ssh-user-label": "SSH labels",
    "ssh-user-cert": "SSH user certificates",
    "ssh-host-key": "SSH host keys",
    "ssh-host-cert": "SSH host certificates",
    revocations.SERIALS_LIST: "certificates",
    revocations.OUTGROWN_LIST: "certificates of renamed hosts",
    revocations.MEMBER_KIND: "hosts",
    revocations.HOST_CERTIFICATE_KIND: "former certificates of hosts",
    "guest": "devices and services",
    "name": "names of devices and services",
    "account": "ACME accounts",
    "key": "keys",
    "token": "API tokens",
    revocations.GRANT_KIND: "grants",
    "person": "sign-ins of people",
    "invite": "reusable invites",
    "kit": "recovery kits",
}
"""By list name, what it revokes."""


class RevocationListFullError(ConflictError):
    """SSH hosts could not be told of the revocation."""


def require_room(ledger: Ledger, fact: AnyFact, now: int) -> None:
    """Raise `RevocationListFullError` if the record would overfill a list that hosts enforce."""
    for name, count in _count_entries_with(ledger, fact, now):
        if count > (limit := revocations.get_list_limit(name)):
            raise RevocationListFullError(
                f"the trust bundle cannot list more than {limit:,} revoked {NOUNS[name]}",
                hint=_ADVICE[name],
            )


def _count_entries_with(ledger: Ledger, fact: AnyFact, now: int) -> Iterator[tuple[str, int]]:
    """Yield each enforced list that the record adds to, with its new length."""
    if isinstance(fact, SSHLabelRevoked):
        yield "ssh-user-label", len(ledger.list_ssh_label_revocations()) + 1
    elif isinstance(fact, SSHRevoked):
        listed = ledger.list_ssh_revocations(fact.usage, now)
        if keys := set(fact.keys) - set(listed.keys):
            yield f"ssh-{fact.usage}-key", len(listed.keys) + len(keys)
        if serials := set(fact.serials) - set(listed.serials):
            yield f"ssh-{fact.usage}-cert", len(listed.serials) + len(serials)


def cut_to_fit(body: TrustBundleContents) -> TrustBundleContents:
    """Return a bundle that fits in one message, which it would not with every list full.

    Only the lists that a recovery needs are cut. They start with their newest entries. Withdrawn
    grants go first, so that they never cost another list an entry. Tokens go last, so that the
    sites' lists never cost them one.
    """
    for names in ({revocations.GRANT_KIND}, _RECOVERY_EVENTS.keys() - {"token"}, {"token"}):
        body = _cut_lists(body, names)
    return body


def _cut_lists(body: TrustBundleContents, names: Container[str]) -> TrustBundleContents:
    keep = revocations.BUNDLE_OTHERS_MAX
    while keep and len(encode_untagged_struct(body)) > BODY_BYTES_MAX:
        keep //= 2
        kept = list[str]()
        counts = Counter[str]()
        incomplete = dict.fromkeys(body.incomplete or ())
        for key in body.other_revocations:
            name = revocations.get_list_name(key)
            counts[name] += 1
            if name in names and counts[name] > keep:
                incomplete[name] = None
            else:
                kept.append(key)
        body = replace(body, other_revocations=tuple(kept), incomplete=tuple(incomplete))
    return body


def iter_limit_warnings(node: NodeState, now: int) -> Iterator[Problem]:
    """Yield the primary's warnings about lists that are nearly full or incomplete."""
    body = node.mesh_view.bundle
    if body is None or node.role != "primary":
        return
    incomplete = revocations.find_incomplete_lists(body)
    for name, count in _count_unexpired_entries(body, now).items():
        limit = revocations.get_list_limit(name)
        if name not in NOUNS or count < limit * WARNING_FRACTION:
            continue
        capacity = f"the trust bundle has room for {limit:,} revoked {NOUNS[name]}"
        if name in _RECOVERY_EVENTS:
            recent = node.ledger.count_events_since_last_backup(_RECOVERY_EVENTS[name])
            if recent >= limit * WARNING_FRACTION:
                yield build_problem(
                    ProblemCode.BUNDLE_NEEDS_BACKUP,
                    f"{capacity}, and up to {recent:,} are newer than the last backup; a restore "
                    "would lose any that do not fit",
                    Action("certmesh backup create"),
                )
        elif name not in incomplete:
            yield build_problem(
                ProblemCode.BUNDLE_LIST_FILLING,
                f"{capacity} and lists {count:,}",
                build_action(advice=t"when it is full, {_ADVICE[name]}"),
            )
        else:
            effect = ", which hosts may still accept" if revocations.is_enforced_list(name) else ""
            yield build_problem(
                ProblemCode.BUNDLE_LIST_INCOMPLETE,
                f"{capacity} and omits some{effect}",
                build_action(advice=_ADVICE[name]),
            )
    if (size := len(node.mesh_view.bundle_bytes)) >= PROOF_BYTES_MAX * WARNING_FRACTION:
        yield build_problem(
            ProblemCode.BUNDLE_TOO_LARGE,
            f"revocations have grown the trust bundle to {size // 1024} KiB; beyond "
            f"{PROOF_BYTES_MAX // 1024} KiB, hosts cannot return it after a restore",
            Action("certmesh backup create"),
        )


def _count_unexpired_entries(body: TrustBundleContents, now: int) -> dict[str, int]:
    """Count each list's entries. Expired ones stay in a bundle until the next one is signed."""
    expiries = revocations.list_revocations_in_bundle(body)
    outgrown = set(body.outgrown_serials)
    return Counter(
        revocations.OUTGROWN_LIST if key in outgrown else revocations.get_list_name(key)
        for key, expiry in expiries.items()
        if not revocations.has_revocation_expired(expiry, now)
    )
