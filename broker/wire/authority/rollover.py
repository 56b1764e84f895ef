"""Messages for CA rollover, during which the old and the new root are both trusted.

The phases are `none`; `trusting` (the bundle announces the new root while the old CA signs); and
`switched` (the new CA signs, and the old root is trusted until no member serves its certificates).
"""

from typing import Literal

from broker.wire.api import APIRequest, endpoint
from broker.wire.authority.ca import Passphrase, PassphraseText
from broker.wire.authority.policy import Patterns
from broker.wire.authority.root_key import KitText
from broker.wire.authority.root_kind import RootKind
from broker.wire.base import RedactedRepr, Reply
from broker.wire.command_spans import Commands, Marked
from broker.wire.ids import Count, Hex, Host, Text, UnixSeconds

START_TIMEOUT_MS = 60_000
"""Allows for several Argon2id runs, queued behind other slow jobs on slow hardware."""
STEP_TIMEOUT_MS = 30_000
"""Allows for a scan of all members."""
RolloverPhase = Literal["none", "trusting", "switched"]


@endpoint(
    "POST /v1/ca/rollover",
    "Create the new CA and distribute its root. The old CA keeps signing.",
    scope="uid",
    schema="RolloverBody",
    body_types={"passphrase": PassphraseText},
    timeout_ms=START_TIMEOUT_MS,
)
class StartRollover(RedactedRepr, APIRequest["RolloverView"], frozen=True, tag="start-rollover"):
    """Create the next CA and announce its root. Key derivation runs in the background.

    Its name constraints cover the current policy plus `names` and `networks`. The new root is of
    the current root's kind, unless `root_kind` names another. `constrain_root` is short for the
    kinds `policy` (true) and `unlimited` (false).

    The passphrase encrypts the new root key. The recovery kit `kit` opens the current root key,
    which cross-signs the new root. If this node has its own copy of that key and cannot open it,
    the request needs `without_kit`.
    """

    passphrase: Passphrase
    operator: Text = ""
    names: Patterns = ()
    networks: Patterns = ()
    constrain_root: bool | None = None
    kit: KitText = ""
    without_kit: bool = False
    root_kind: RootKind | None = None


@endpoint(
    "POST /v1/ca/rollover/plan",
    "Check whether more domains and networks need a new root. This changes nothing.",
    scope="uid",
)
class PlanRollover(APIRequest["RolloverPlan"], frozen=True, tag="plan-rollover"):
    """Check whether `names` and `networks` need a new root, and that a rollover could start."""

    names: Patterns = ()
    networks: Patterns = ()


class RolloverPlan(Reply, frozen=True, tag="rollover-plan"):
    """What it takes to add domains and networks to the policy.

    `outside_root` are those that need a new root. If there are any, `inside_root` are the others,
    and `is_started` says that the rollover in progress adds them all. `all_clients_accept` is false
    if Go and GnuTLS would reject the cross-certificate. `cut_off` warns of clients that have only
    the root before the current one.
    """

    outside_root: tuple[Text, ...] = ()
    inside_root: tuple[Text, ...] = ()
    is_started: bool = False
    all_clients_accept: bool = True
    uses_ssh: bool = False
    cut_off: Text = ""
    cut_off_commands: Commands = None

    marked_cut_off = Marked("cut_off")


@endpoint(
    "GET /v1/ca/rollover",
    "Get the progress of the CA rollover and the hosts that block it.",
    scope="uid",
    timeout_ms=STEP_TIMEOUT_MS,
)
class GetRollover(APIRequest["RolloverView"], frozen=True, tag="get-rollover"):
    """Get the rollover status."""


@endpoint(
    "POST /v1/ca/rollover/finish",
    "Switch signing to the new CA. Supports dry_run.",
    scope="uid",
    timeout_ms=STEP_TIMEOUT_MS,
)
class FinishRollover(APIRequest["RolloverView"], frozen=True, tag="finish-rollover"):
    """Switch signing to the next CA, and add its new domains and networks to the policy.

    This fails while an online member lacks the new root or a standby lacks the new key. Without
    `force`, it also fails while an offline SSH host does not trust the new CA.
    """

    operator: Text = ""
    dry_run: bool = False
    force: bool = False


@endpoint(
    "DELETE /v1/ca/rollover",
    "Abort the rollover. This is possible until the new CA starts signing.",
    scope="uid",
    timeout_ms=STEP_TIMEOUT_MS,
)
class AbortRollover(APIRequest["RolloverView"], frozen=True, tag="abort-rollover"):
    """Abort a CA rollover and discard the next CA. This fails once that CA has started signing."""

    operator: Text = ""


class RolloverView(Reply, frozen=True, tag="rollover-view"):
    """The status of a CA rollover.

    `lacking` lists online members that do not trust the next root yet or, after the switch, still
    serve a certificate from the old CA. `away` lists offline members. `outside` describes the
    effect on clients that are not members. `ssh_away` are the offline SSH hosts that `finish` waits
    for, and `ssh` says what remains to be done about SSH trust. `cut_off` warns of clients
    that still rely on an earlier rollover's cross-certificate. `additions` are the domains and
    networks that `finish` adds to the policy.
    """

    phase: RolloverPhase
    pin: Hex
    next_pin: Hex
    started_at: UnixSeconds | None
    trusting: Count
    members: Count
    lacking: tuple[Host, ...]
    away: tuple[Host, ...]
    standbys_lacking: tuple[Host, ...] = ()
    detail: Text = ""
    outside: Text = ""
    ssh_away: tuple[Host, ...] = ()
    ssh: Text = ""
    cut_off: Text = ""
    detail_commands: Commands = None
    outside_commands: Commands = None
    ssh_commands: Commands = None
    cut_off_commands: Commands = None
    additions: tuple[Text, ...] = ()

    marked_detail = Marked("detail")
    marked_outside = Marked("outside")
    marked_ssh = Marked("ssh")
    marked_cut_off = Marked("cut_off")
