"""Messages that end all of a person's access."""

from typing import Annotated

from msgspec import Meta

from broker.wire import ids
from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Reply
from broker.wire.monitoring.problems import Problem
from broker.wire.people.access import AccessKind
from broker.wire.revocation.enforcement import Access, RecordGap

NAMES_MAX = 100
ENTRIES_MAX = 400
Names = Annotated[tuple[ids.Text, ...], Meta(max_length=NAMES_MAX)]


@endpoint(
    "POST /v1/people/{name}/revoke",
    "End a person's access, as far as the caller may. Supports dry_run.",
    scope="admin",
    path={"name": "person"},
    strict=True,
)
class EndAccess(APIRequest["EndAccessAnswer"], frozen=True, tag="end-access"):
    """End what a person owns, and what has exactly their name or one in `also`. Idempotent.

    Names in `keep` are spared. `confirmed` replaces that choice with entries of a dry run's
    `access` and `similar`, each as `KIND:NAME`, so that nothing ends that the operator has not
    seen. With an API token, this cannot end SSH keys, API tokens or hosts.
    """

    person: ids.Text
    also: Names = ()
    keep: Names = ()
    dry_run: bool = False
    reason: ids.Text = ""
    confirmed: Annotated[tuple[ids.Text, ...], Meta(max_length=ENTRIES_MAX)] | None = None
    operator: ids.Text = ""
    by_token_or_session: bool = False


class EndAccessAnswer(Reply, frozen=True, tag="end-access-answer"):
    """`access` was chosen to end, and `ended` is the part that has, which is empty in a dry run.

    `unrecorded` are names that are revoked too, in case the CA has lost their records. `similar`
    was not chosen, `forbidden` is beyond the caller's rights, and `servers` are the hosts and
    services that stay, as all do that the person does not own. `kept` matched `keep`.
    `allowed_kinds` are those that the caller may end.
    `sessions` of the dashboard may outlast the rest; the revocation report lists those that do.
    `sites` are those whose lists the person leaves. If nobody has exactly this name, `suggested`
    are the people who have it apart from accents or spacing. They keep their sites.

    `unmatched` names found nothing. `may_sign_in` says that no block is known to cover the person;
    `blocked` are similar people who have one. `problems` are revocations that failed or fell
    short. Without `has_match`, no host should be shown as enforcing this. `needs_attention` says
    that access may remain which the revocation report cannot list.
    """

    person: ids.Text
    access: tuple[Access, ...] = ()
    ended: tuple[Access, ...] = ()
    unrecorded: tuple[Access, ...] = ()
    similar: tuple[Access, ...] = ()
    forbidden: tuple[Access, ...] = ()
    servers: tuple[Access, ...] = ()
    kept: tuple[Access, ...] = ()
    unmatched: tuple[ids.Text, ...] = ()
    may_sign_in: bool = False
    blocked: tuple[ids.Text, ...] = ()
    gap: RecordGap = RecordGap()
    problems: tuple[Problem, ...] = ()
    changed: bool = False
    has_match: bool = False
    needs_attention: bool = False
    allowed_kinds: tuple[AccessKind, ...] = ()
    sessions: tuple[Access, ...] = ()
    sites: tuple[ids.Text, ...] = ()
    suggested: tuple[ids.Text, ...] = ()
