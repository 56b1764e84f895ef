"""Choose and end a person's access.

A similar name may be somebody else's, and most revocations are permanent. Access therefore ends
only if the person owns it, or the operator typed its exact name or confirmed that one entry.
A host ends only if the person owns it, and takes its services with it.
"""

import re
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from broker.common.display import revocation_report
from broker.common.errors import (
    ConflictError,
    MeshError,
    NotFoundError,
    NotPrimaryError,
    StorageError,
)
from broker.common.sentences import Command, Sentence, Wording
from broker.server.authority.names import owners
from broker.server.engine.core.batch import Batch
from broker.server.engine.core.caller import Caller
from broker.server.holders.access import lookup
from broker.server.holders.access.state import AccessState
from broker.server.holders.enrollment import tokens
from broker.server.holders.guests.handlers import handle_revoke_guest_request
from broker.server.holders.login import blocks
from broker.server.holders.roster.members import revoke_member
from broker.wire.certificates.guests import RevokeGuest
from broker.wire.command_spans import pack
from broker.wire.hostname import is_dns_name
from broker.wire.hosts.roster import RevokeMember
from broker.wire.monitoring.problems import Problem, ProblemCode, build_warning
from broker.wire.people import end_access as wire
from broker.wire.people.access import AccessKind
from broker.wire.people.login import BlockPerson, PersonBlockAnswer
from broker.wire.people.ssh import NAME_PATTERN, RevokeSSHUser
from broker.wire.people.tokens import RevokeToken
from broker.wire.revocation.enforcement import Access, AccessView, ListAccess

PROBLEM_LENGTH_MAX = 1_000
_REMOTE_KINDS = (AccessKind.DEVICE, AccessKind.SIGN_IN)
"""What an API token may end."""
_CREDENTIAL_KINDS = (*_REMOTE_KINDS, AccessKind.SSH_USER, AccessKind.TOKEN)
_PERSONAL_KINDS = (*_CREDENTIAL_KINDS, AccessKind.HOST)
_SHORTFALLS = (ProblemCode.ACCESS_REMAINS, ProblemCode.SSH_KEYS_NOT_REVOKED)


@dataclass(frozen=True)
class Primary:
    """The primary's state, and the request that each revocation is a part of."""

    access: AccessState
    batch: Batch
    caller: Caller

    def list_access(self, name: str) -> AccessView:
        return lookup.list_access(self.access.roster, self.batch, self.caller, ListAccess(name))

    def block(self, request: BlockPerson) -> PersonBlockAnswer:
        return blocks.block_person(self.access.roster, self.batch, self.caller, request)


def end_access(
    primary: Primary, request: wire.EndAccess, sites: tuple[str, ...] = ()
) -> wire.EndAccessAnswer:
    """Plan and carry out the request. The caller takes the person off `sites`."""
    plan = _plan(primary, request, sites)
    _require_exact_blocks(primary, plan.access)
    if request.dry_run:
        return plan
    if unknown := set(request.keep) - _names(plan.kept):
        raise NotFoundError(
            f"cannot keep {min(unknown)[:80]!r}, which matches no access; nothing was revoked",
            hint=t"check the spelling: {Command('certmesh person list')}",
        )
    return _carry_out(primary, request, plan)


def _names(entries: Iterable[Access]) -> set[str]:
    return {one.name for one in entries}


def _of_kind(entries: Iterable[Access], *kinds: AccessKind) -> tuple[Access, ...]:
    return tuple(one for one in entries if one.kind in kinds)


def _list_typed_names(request: wire.EndAccess) -> set[str]:
    person = request.person
    return {person.lower() if "@" in person else person, person, *request.also}


def _is_chosen(request: wire.EndAccess, access: Access) -> bool:
    if request.confirmed is not None:
        return access.key in request.confirmed
    return _is_certain(request, access)


def _is_certain(request: wire.EndAccess, access: Access) -> bool:
    return access.match == "owned" or access.name in _list_typed_names(request)


def _disown(access: Access) -> Access:
    """A name in `also` stands for itself, not for everything that a person of that name owns."""
    return replace(access, match="similar") if access.match == "owned" else access


def _plan(
    primary: Primary, request: wire.EndAccess, sites: tuple[str, ...]
) -> wire.EndAccessAnswer:
    view = primary.list_access(request.person)
    own = [*view.access, *_list_sign_ins(view, request)]
    matches = list(own)
    for name in filter(None, request.also):
        matches += map(_disown, primary.list_access(name).access)
    matches = revocation_report.merge_access(matches)
    if len(matches) > wire.ENTRIES_MAX:
        raise ConflictError(
            f"more than {wire.ENTRIES_MAX} entries match; nothing was revoked",
            hint="give fewer names at a time",
        )
    found = [one for one in matches if one.name not in request.keep]
    kept = tuple(one for one in matches if one.name in request.keep)
    personal = tuple(filter(_is_personal, found))
    allowed = _REMOTE_KINDS if request.by_token_or_session else _PERSONAL_KINDS
    chosen = tuple(one for one in _of_kind(personal, *allowed) if _is_chosen(request, one))
    chosen = _list_services_of(chosen, found, kept) + chosen
    lost = list(_iter_unrecorded(primary, view, request, chosen))
    forbidden = tuple(
        one for one in (*personal, *lost) if one.kind not in allowed and _is_certain(request, one)
    )
    servers = _of_kind(found, AccessKind.HOST, AccessKind.SERVICE)
    unmatched = _list_unmatched(request, own, personal, is_listed=bool(sites))
    may_sign_in = view.has_sign_in and not _of_kind(found, AccessKind.SIGN_IN)
    suggested = owners.suggest_people(primary.access.ledger, request.person, primary.caller.now)
    return wire.EndAccessAnswer(
        request.person,
        chosen,
        unrecorded=_of_kind(lost, *allowed),
        similar=tuple(one for one in personal if one not in chosen + forbidden),
        forbidden=forbidden,
        servers=tuple(one for one in servers if one not in personal + chosen),
        kept=kept,
        unmatched=unmatched,
        may_sign_in=may_sign_in,
        blocked=view.blocked,
        gap=view.gap,
        needs_attention=bool(unmatched or suggested) or may_sign_in,
        allowed_kinds=allowed,
        sessions=_of_kind(found, AccessKind.SESSION),
        sites=sites,
        suggested=tuple(suggested[: wire.NAMES_MAX]),
    )


def _is_personal(access: Access) -> bool:
    is_own_host = access.kind is AccessKind.HOST and access.match == "owned"
    return is_own_host or access.kind in _CREDENTIAL_KINDS


def _list_services_of(
    chosen: tuple[Access, ...], found: list[Access], kept: tuple[Access, ...]
) -> tuple[Access, ...]:
    hosts = _names(_of_kind(chosen, AccessKind.HOST))
    if spared := next((one for one in kept if one.part_of in hosts), None):
        raise ConflictError(
            f"cannot keep {spared.name}, which ends with its host; nothing was revoked",
            hint=f"keep the host too, with --keep {spared.part_of}",
        )
    return tuple(one for one in found if one.part_of in hosts)


def _list_unmatched(
    request: wire.EndAccess, own: list[Access], personal: tuple[Access, ...], *, is_listed: bool
) -> tuple[str, ...]:
    """A match for a name in `also` does not hide that the person's own name was mistyped."""
    names = sorted(set(request.also) - _names(personal))
    if _names(own) <= set(request.keep) and not is_listed:
        names.insert(0, request.person)
    return tuple(dict.fromkeys(names))


def _list_sign_ins(view: AccessView, request: wire.EndAccess) -> list[Access]:
    """Return the named people who hold no certificate: they are blocked, or have not signed in."""
    labels = sorted(_list_typed_names(request).intersection(view.blocked))
    address = request.person.lower()
    kind = AccessKind.SIGN_IN
    known = _names(_of_kind(view.access, kind, AccessKind.SERVICE)).union(view.blocked)
    # An address that matches nothing at all is more likely a typing error.
    if view.has_sign_in and view.access and address not in known and "@" in address:
        labels.append(address)
    return [
        Access("person", label, f"login block {shlex.quote(label)}", kind=kind, match="exact")
        for label in labels
    ]


def _iter_unrecorded(
    primary: Primary, view: AccessView, request: wire.EndAccess, chosen: tuple[Access, ...]
) -> Iterator[Access]:
    """Yield what the CA may have issued under the typed names, and then lost.

    A name that is in use is left out: it is either chosen already, or must not end.
    """
    people = _names(_of_kind(chosen, AccessKind.SIGN_IN))
    for name in sorted(_list_typed_names(request) - set(request.keep)):
        # Revoking an address as an SSH user also blocks it, so it must have matched.
        may_revoke_ssh = view.has_ssh and ("@" not in name or name in people)
        if view.gap.is_open and may_revoke_ssh and _is_unused_ssh_label(primary, name):
            command = f"ssh revoke {name} --force"
            kind = AccessKind.SSH_USER
            yield Access("unrecorded SSH user", name, command, kind=kind, match="exact")
        if view.gap.is_permanent and _is_unused_device_name(primary, name):
            command = f"device revoke {name} --force"
            kind = AccessKind.DEVICE
            yield Access("unrecorded device", name, command, kind=kind, match="exact")


def _is_unused_ssh_label(primary: Primary, name: str) -> bool:
    ledger = primary.access.ledger
    return re.fullmatch(NAME_PATTERN, name) is not None and all(
        ledger.is_ssh_key_revoked("user", row.key_hash)
        for row in ledger.list_ssh_user_certificates(name)
    )


def _is_unused_device_name(primary: Primary, name: str) -> bool:
    ledger = primary.access.ledger
    holder = ledger.find_active_guest_by_label(name) or ledger.member_by_host(name)
    return is_dns_name(name) and name.islower() and not holder


def _require_exact_blocks(primary: Primary, chosen: tuple[Access, ...]) -> None:
    """A block covers every account that has used the name, so all of them must be chosen."""
    people = _names(_of_kind(chosen, AccessKind.SIGN_IN))
    for name in sorted(people):
        trial = BlockPerson(name, force=True, dry_run=True)
        accounts = primary.block(trial).accounts or ()
        for other in sorted(set(accounts) - people):
            trial = BlockPerson(other, dry_run=True)
            if primary.block(trial).changed:
                raise ConflictError(
                    f"blocking {name} would also block {other}, who has used that name; "
                    "nothing was revoked",
                    hint=t"repeat this with --also {shlex.quote(other)}; if that is someone else, "
                    t"then run: {Command(f'certmesh login unblock {shlex.quote(other)}')}",
                )


def _carry_out(
    primary: Primary, request: wire.EndAccess, plan: wire.EndAccessAnswer
) -> wire.EndAccessAnswer:
    """Revoke each entry. One that fails is reported, and does not spare the others."""
    ended = []
    problems = []
    changed = bool(plan.sites)
    for one in (*plan.access, *plan.unrecorded):
        changes_before = len(primary.batch.facts)
        try:
            problem = _revoke(primary, request, one, force=one in plan.unrecorded)
        except StorageError, NotPrimaryError:
            raise
        except MeshError as error:
            problem = None if error.already else _describe_failure(one, error)
        was_blocked = one.kind is AccessKind.SIGN_IN and one.name in plan.blocked
        changed |= len(primary.batch.facts) > changes_before and not was_blocked
        if problem is not None:
            problems.append(
                replace(problem, **pack(text=problem.marked_text.truncate(PROBLEM_LENGTH_MAX)))
            )
        if one in plan.access and (problem is None or problem.code not in _SHORTFALLS):
            ended.append(one)
    codes = [one.code for one in problems]
    has_account = len(plan.access) + len(plan.sites) > codes.count(
        ProblemCode.LOGIN_BLOCK_UNMATCHED
    )
    fell_short = any(code in _SHORTFALLS for code in codes)
    return replace(
        plan,
        ended=tuple(ended),
        problems=tuple(problems),
        changed=changed,
        has_match=has_account and ProblemCode.ACCESS_REMAINS not in codes,
        needs_attention=plan.needs_attention or plan.gap.is_open or fell_short,
    )


def _describe_failure(access: Access, error: MeshError) -> Problem:
    text: Wording = f"cannot revoke the {access.what} {access.name}: {error.detail}"
    text += Sentence(t"; {error.marked_hint}") if error.hint else ""
    return build_warning(ProblemCode.ACCESS_REMAINS, text, access.name)


def _revoke(
    primary: Primary, request: wire.EndAccess, access: Access, *, force: bool
) -> Problem | None:
    """Revoke one entry as its own route would, and return what that does not cover."""
    name = access.name
    reason = request.reason
    operator = request.operator
    roster = primary.access.roster
    batch = primary.batch
    caller = primary.caller
    match access.kind:
        case AccessKind.SIGN_IN:
            block = BlockPerson(name, reason, force=True, operator=operator)
            if primary.block(block).accounts == ():
                return revocation_report.describe_unmatched_block(name)
        case AccessKind.SSH_USER:
            user = RevokeSSHUser(name, reason=reason, operator=operator, force=force)
            answer = blocks.revoke_ssh_user(roster, batch, caller, user)
            return revocation_report.describe_ssh_omission(answer, name)
        case AccessKind.DEVICE | AccessKind.SERVICE:
            device = RevokeGuest(name, reason, operator, force=force)
            handle_revoke_guest_request(primary.access.guests, batch, caller, device)
        case AccessKind.TOKEN:
            token = RevokeToken(name, operator)
            tokens.revoke_token(roster.enrollment, batch, caller, token)
        case AccessKind.HOST:
            return revocation_report.describe_host_remnant(
                revoke_member(roster, batch, caller, RevokeMember(name, reason, operator))
            )
        case _:
            raise AssertionError(f"a {access.kind} is not personal access")
    return None
