"""Messages that put back the lists which ended with their hosts' former identities."""

from broker.wire import ids
from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, Reply
from broker.wire.people.sites import Names

UNREPORTED_MAX = 200


class FormerList(Body, frozen=True):
    """The last list of the site `SERVICE@HOST`, whose newest entry is from `changed_at`.

    `names` are those who return, without anybody whom the site lists already or whose removal the
    CA knows of. `gone` stay off, because they have nothing left to connect with. Until the service
    has been added again, `has_service` is false, and nobody can return.
    """

    site: ids.Text
    changed_at: ids.UnixSeconds
    names: tuple[ids.Text, ...] = ()
    gone: tuple[ids.Text, ...] = ()
    has_service: bool = True


class ListsRestored(Reply, frozen=True, tag="site-lists-restored"):
    """The lists, and the hosts that have not reported since they ended.

    Those hosts may know of further removals.
    """

    lists: tuple[FormerList, ...] = ()
    unreported: tuple[ids.Host, ...] = ()
    changed: bool = False


@endpoint(
    "POST /v1/sites/restore",
    "Put back the lists that a restore, reclaim or rejoin has emptied. Supports dry_run.",
    scope="admin",
    strict=True,
)
class RestoreLists(APIRequest[ListsRestored], frozen=True, tag="restore-site-lists"):
    """Put back the former lists of `sites`, or else all that `site.list_lost` reports. Idempotent.

    `dismiss` ends that problem instead, and changes no list. `force` confirms the lists although
    some hosts have not reported.
    """

    sites: Names = ()
    dismiss: bool = False
    force: bool = False
    dry_run: bool = False
    operator: ids.Text = ""
