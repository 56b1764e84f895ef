"""Find every kind of access that goes by one name, so that a revocation overlooks none."""

import re
import shlex
import string
from collections.abc import Iterator
from itertools import combinations_with_replacement, islice

from broker.authority import guest_text
from broker.core.batch import Batch
from broker.core.caller import Caller
from broker.core.handler import handler
from broker.enrollment import tokens
from broker.guests import lookup
from broker.ledger.ledger import Ledger
from broker.ledger.rows import GuestRow
from broker.login import blocks, logic
from broker.node import gaps
from broker.roster import sessions
from broker.roster.state import RosterState
from broker.ssh.health import is_ssh_in_use
from broker.wire import enforcement as wire
from broker.wire.ids import Service

ENTRIES_MAX, NAMES_MAX, WORDS_MAX, PARTS_MAX = 200, 12, 6, 48


@handler(by=Service.CONSOLE, reads=True, forward=True)
def list_access(
    roster: RosterState, _batch: Batch, caller: Caller, request: wire.ListAccess
) -> wire.AccessView:
    """Match the name, and the other names of its owner.

    A guessed or unverified name leads to no server. Otherwise a person could have the operator
    advised to revoke any host.
    """
    roster.node.require_active_primary_role()  # only it hears of every session
    names, guessed = _list_names(roster.ledger, request.name)
    # Of `phone-anna`, only a part that names something itself is likely to be the owner.
    parts = {part for name in names | guessed for part in _iter_parts(name)}
    candidates = sorted(parts - names - guessed - {""}, key=lambda part: (len(part), part))
    guessed.update(
        word
        for word in candidates[:PARTS_MAX]
        if _has_had_access(roster.ledger, word)
        or any(one.name == word for one in _iter_access(roster, word, caller))
    )
    searched = (*sorted(names), *sorted(guessed))[:NAMES_MAX]
    found = dict.fromkeys(
        one
        for name in searched
        for one in _iter_access(roster, name, caller)
        if name in names or not _is_server(roster.ledger, one)
    )
    gap = gaps.find_open(roster.ledger)
    people = {label for name in names for label in _list_people(roster.ledger, name)}
    blocked = sorted(people - {one.name for one in found if one.what == "person"})
    return wire.AccessView(
        tuple(found)[:ENTRIES_MAX],
        gap.unmerged,
        searched,
        tuple(one for one in blocked[:ENTRIES_MAX] if blocks.list_open_blocks(roster.ledger, one)),
        has_sign_in=roster.ledger.get_login_config() is not None,
        has_ssh=is_ssh_in_use(roster.node),
        restored_at=gap.restored_at,
        primary_lost_at=gap.primary_lost_at,
    )


def _list_names(ledger: Ledger, given: str) -> tuple[set[str], set[str]]:
    """Return the verified and the unverified names that belong to a name or a token's ID."""
    lowered = logic.normalize_email(given)
    names = {given, lowered}
    names.update(row.email for row in ledger.list_login_certificates(given)[-1:])
    names.update(
        row.name for row in ledger.tokens(tokens.LISTED_MAX) if tokens.is_called(row, given)
    )
    claimed = {
        name
        for label in (given, *ledger.list_labels_that_used_name(lowered))
        for row in ledger.list_login_certificates(label)[-1:]
        for name in row.names
    }
    if lookup.find(ledger, given) is None:  # web@nas is not an address
        for group in (names, claimed):
            group.update([name.partition("@")[0] for name in group])
    return names - {""}, claimed - names - {""}


def _iter_parts(name: str) -> Iterator[str]:
    """Yield the runs of adjacent words, as `mary-jo` of `phone-mary-jo`, also without a suffix."""
    words = islice(re.finditer(r"[^-_.]+", name.partition("@")[0]), WORDS_MAX)
    for first, last in combinations_with_replacement(words, 2):
        part = name[first.start() : last.end()]
        yield from (part, part.rstrip(string.digits), part.removesuffix("s"))


def _resembles(label: str, name: str) -> bool:
    """Match `bob` to `phone-bob`, `bob2` and `bobs-phone`, but not `cam1` to `cam12`."""
    variants = (label, re.sub(r"\d+", "-", label))
    return any(wire.has_word(one, word) for one in variants for word in (name, f"{name}s"))


def _has_had_access(ledger: Ledger, name: str) -> bool:
    """Count ended access too, so that revoking one part does not hide the rest."""
    labels = {row.label for row in ledger.search_ssh_user_certificates(name)}
    labels.update(row.name for row in ledger.tokens(tokens.LISTED_MAX))
    return bool(
        ledger.find_latest_guest_by_label(name)
        or _list_people(ledger, name)
        or any(label.partition("@")[0].lower() == name for label in labels)
    )


def _is_server(ledger: Ledger, access: wire.Access) -> bool:
    guest = (
        ledger.find_active_guest_by_label(access.name)
        if access.what in {"device", "service"}
        else None
    )
    return access.what == "host" or (guest is not None and guest.use == "server")


def _describe_guest(ledger: Ledger, guest: GuestRow) -> wire.Access:
    if not guest.owner:
        # `login revoke` of 0.4.0 recognizes a device by this former name of the command.
        return _describe("device", guest.label, "guest revoke")
    command = guest_text.format_command(ledger, guest, "revoke").removeprefix("certmesh ")
    return wire.Access("service", guest.label, command)


def _iter_holders(ledger: Ledger, name: str) -> Iterator[wire.Access]:
    for _, host in ledger.list_active_member_ids_and_hosts():
        member = ledger.member_by_host(host) if wire.has_word(host, name) else None
        if member is not None and member.role != "primary":
            yield _describe("host", host, "member revoke")
    for guest in ledger.search_active_guests(name):  # its dashboard grants end with it
        if guest.label == name or (guest.use == "client" and _resembles(guest.label, name)):
            yield _describe_guest(ledger, guest)
    # A key outlives its certificates, because it may also be in authorized_keys.
    keys = ((row.label, row.key_hash) for row in ledger.search_ssh_user_certificates(name))
    for label, key_hash in dict.fromkeys(keys):
        if _resembles(label, name) and not ledger.is_ssh_key_revoked("user", key_hash):
            yield _describe("SSH user", label, "ssh revoke")


def _iter_access(roster: RosterState, name: str, caller: Caller) -> Iterator[wire.Access]:
    ledger, now = roster.ledger, caller.now
    yield from _iter_holders(ledger, name)
    for token in ledger.list_active_api_tokens(now):
        if _resembles(token.name, name):
            yield _describe("API token", token.name, "token revoke")
    for host, person in sessions.iter_in_mesh(roster, caller.now_ms):
        if wire.has_word(person, name):
            yield wire.Access("dashboard session", person, "restart console", host)
    for label in _list_people(ledger, name):
        has_valid = any(row.is_valid(now) for row in ledger.list_login_certificates(label))
        may_have_access = ledger.get_login_config() or blocks.list_open_blocks(ledger, label)
        if has_valid or (may_have_access and not blocks.list_complete_blocks(ledger, label)):
            yield _describe("person", label, "login block")


def _list_people(ledger: Ledger, name: str) -> list[str]:
    """After a restore, a block may be the only record of a person."""
    blocked = (
        label
        for label in ledger.list_blocked_labels()
        if label == name or wire.has_word(label.partition("@")[0], name)
    )
    return sorted({*ledger.list_labels_that_used_name(name, or_word=True), *blocked})


def _describe(what: str, name: str, command: str) -> wire.Access:
    return wire.Access(what, name, f"{command} {shlex.quote(name)}")
