"""Messages with which a CA that a restore replaced takes its role back."""

from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.root_key import KitText
from broker.wire.base import RedactedRepr, Reply
from broker.wire.hosts.replacement import ReplacementStep
from broker.wire.ids import Host, Term, Text, UnixSeconds

RECLAIM_TIMEOUT_MS = 90_000
"""Time to poll every host, and for each to notice that the successor is silent."""


class ReclaimView(Reply, frozen=True, tag="reclaim-view"):
    """What taking the role back gives up, and what remains to be done.

    `successor` is the address of the machine that replaced this one, and `last_change_at` the time
    of its last known change. The certificates of this host's `services` are revoked, and `steps`
    replace them. `silent` are the hosts that did not answer, which a dry run does not ask. `lists`
    are the services whose lists end, until the last step puts them back.
    """

    host: Host
    term: Term
    successor: Text
    last_change_at: UnixSeconds
    services: tuple[Text, ...] = ()
    steps: tuple[ReplacementStep, ...] = ()
    silent: tuple[Host, ...] = ()
    lists: tuple[Text, ...] = ()


@endpoint(
    "POST /v1/ca/reclaim",
    "Take the CA's role back from a silent successor. Supports dry_run.",
    scope="uid",
    timeout_ms=RECLAIM_TIMEOUT_MS,
    idempotent=False,
)
class ReclaimCA(RedactedRepr, APIRequest[ReclaimView], frozen=True, tag="reclaim-ca"):
    """Make this machine, which a restore replaced, the CA again. That needs the recovery `kit`.

    With `force`, it goes on even if no other host answers.
    """

    kit: KitText
    force: bool = False
    dry_run: bool = False
    operator: Text = ""
