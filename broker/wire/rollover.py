"""Messages for CA rollover, during which the old and the new root are both trusted.

The phases are `none`; `trusting` (the bundle announces the new root while the old CA signs); and
`switched` (the new CA signs, and the old root is trusted until no member serves its certificates).
"""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire.authority import Passphrase
from broker.wire.base import Body, RedactedRepr, Reply, Request, with_schema_name
from broker.wire.ids import Count, Hex, Host, Text, UnixSeconds
from broker.wire.policy import Patterns

RolloverPhase = Literal["none", "trusting", "switched"]


@with_schema_name("RolloverBody")
class StartRolloverBody(RedactedRepr, Body, frozen=True):
    """Body of POST /v1/ca/rollover. The passphrase encrypts the new root key.

    `names` and `networks` extend the new CA's name constraints beyond the current policy.
    `constrain_root` puts them into the new root too; null follows the current root.
    """

    passphrase: Annotated[str, Meta(min_length=1, max_length=1024)]
    names: Patterns = ()
    networks: Patterns = ()
    constrain_root: bool | None = None


class StartRollover(RedactedRepr, Request, frozen=True, tag="start-rollover"):
    """Create the next CA and announce its root. Key derivation runs in the background.

    Its name constraints cover the current policy plus `names` and `networks`.
    """

    passphrase: Passphrase
    operator: Text
    names: Patterns = ()
    networks: Patterns = ()
    constrain_root: bool | None = None


class GetRollover(Request, frozen=True, tag="get-rollover"):
    """Get the rollover status."""


class FinishRolloverBody(Body, frozen=True):
    """Body of POST /v1/ca/rollover/finish. `force` does not wait for offline SSH hosts."""

    dry_run: bool = False
    force: bool = False


class FinishRollover(Request, frozen=True, tag="finish-rollover"):
    """Switch signing to the next CA.

    This fails while an online member lacks the new root or a standby lacks the new key. Without
    `force`, it also fails while an offline SSH host does not trust the new CA.
    """

    operator: Text
    dry_run: bool = False
    force: bool = False


class AbortRollover(Request, frozen=True, tag="abort-rollover"):
    """Abort a CA rollover and discard the next CA. This fails once that CA has started signing."""

    operator: Text


class RolloverView(Reply, frozen=True, tag="rollover-view"):
    """The status of a CA rollover.

    `lacking` lists online members that do not trust the next root yet or, after the switch, still
    serve a certificate from the old CA. `away` lists offline members. `outside` describes the
    effect on clients that are not members. `ssh_away` are the offline SSH hosts that `finish` waits
    for, and `ssh` says what remains to be done about the old SSH CA.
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
