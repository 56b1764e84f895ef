"""Find every kind of access that goes by one name, so that a revocation overlooks none."""

import shlex
from collections.abc import Iterator

from broker.core.batch import Batch
from broker.core.caller import Caller
from broker.core.handler import handler
from broker.enrollment import tokens
from broker.ledger.ledger import Ledger
from broker.login import blocks, logic
from broker.node import former_primaries
from broker.roster.state import RosterState
from broker.wire import enforcement as wire
from broker.wire.ids import Service

ENTRIES_MAX = 200


@handler(by=Service.CONSOLE, reads=True, forward=True)
def list_access(
    roster: RosterState, _batch: Batch, caller: Caller, request: wire.ListAccess
) -> wire.AccessView:
    """Match the name, a verified address that belongs to it, and the part before an `@`.

    The ID of an API token stands for its name.

    An unverified name finds its account but leads nowhere else. Otherwise a person could have the
    operator advised to revoke any host.
    """
    roster.node.require_key_holder_role()
    ledger, lowered = roster.ledger, logic.normalize_email(request.name)
    names = {request.name, lowered}
    names.update(row.email for row in ledger.list_login_certificates(request.name)[-1:])
    names.update(
        row.name for row in ledger.tokens(tokens.LISTED_MAX) if tokens.is_called(row, request.name)
    )
    if ledger.find_latest_guest_by_label(request.name) is None:  # web@nas is not an address
        names |= {name.partition("@")[0] for name in names}
    found = (one for name in sorted(names - {""}) for one in _iter_access(ledger, name, caller.now))
    return wire.AccessView(
        tuple(dict.fromkeys(found))[:ENTRIES_MAX], tuple(former_primaries.list_absent(roster.node))
    )


def _iter_access(ledger: Ledger, name: str, now: int) -> Iterator[wire.Access]:
    member = ledger.member_by_host(name)
    if member is not None and member.state == "active" and member.role != "primary":
        yield _describe("member", name, "member revoke")
    for guest in ledger.search_active_guests(name):  # its dashboard grants end with it
        is_device = guest.use != "server" and not guest.owner and f"-{name}-" in f"-{guest.label}-"
        if guest.label == name or is_device:  # such as phone-anna
            yield _describe("guest", guest.label, "guest revoke")
    if any(row.is_valid(now) for row in ledger.list_ssh_user_certificates(name)):
        yield _describe("SSH user", name, "ssh revoke")
    if any(token.name == name for token in ledger.list_active_api_tokens(now)):
        yield _describe("API token", name, "token revoke")
    for label in ledger.list_labels_that_used_name(name, or_local_part=True):
        has_valid = any(row.is_valid(now) for row in ledger.list_login_certificates(label))
        if has_valid or (ledger.get_login_config() and not blocks.list_open_blocks(ledger, label)):
            yield _describe("person", label, "login block")


def _describe(what: str, name: str, command: str) -> wire.Access:
    return wire.Access(what, name, f"{command} {shlex.quote(name)}")
