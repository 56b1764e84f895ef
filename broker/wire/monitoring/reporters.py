"""Messages about the members ("reporters") that alert when a CA without a standby is down."""

from typing import Annotated, Literal

from msgspec import Meta, field

from broker.wire.api import APIRequest, endpoint
from broker.wire.base import Body, RedactedRepr, Reply, with_schema_name
from broker.wire.ids import Count, Hex, Host, Text
from broker.wire.journal.records.settings import ReportersMode, SettingValue, TargetKinds

REPORTERS_MAX = 2
LENT_PREFIX = "mesh:"
"""Precedes the kind in the name of a lent target, because the host may also have its own."""

ReporterObstacle = Literal["", "standby", "off", "no_target", "no_event", "no_host"]


class ReporterStatus(Body, frozen=True):
    """Sent with each heartbeat of a release that can report.

    `digest` identifies the targets that the member holds. `known` lists the kinds that it has ever
    held, which a restored CA may have forgotten.
    """

    digest: Hex = ""
    known: TargetKinds = ()
    often_off: bool = False


class LentTargets(RedactedRepr, Body, frozen=True):
    """The `[notify]` settings and files that a reporter sends with, by key without the section.

    `grace_ms` is the primary's `health.grace`, and `keepers` are the hosts with a backup.
    """

    values: dict[str, SettingValue] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    grace_ms: Count = 0
    keepers: tuple[Host, ...] = ()


@with_schema_name("TargetOffer")
class AlertTargetLoan(RedactedRepr, Body, frozen=True):
    """The primary's instruction to hold these targets. They are omitted if the member has them."""

    digest: Hex
    targets: LentTargets | None = None


class Reporter(Body, frozen=True):
    """A member that gets the `targets`. `is_ready` means that it is online and has them."""

    host: Host
    targets: TargetKinds
    is_ready: bool


class ReportersView(Reply, frozen=True, tag="reporters-view"):
    """Who would report the CA's failure. If no member would, `obstacle` says why.

    It is `standby` if a standby does that instead, `no_target` if no shared target can be used
    from another machine, and `no_event` if `notify.on` lacks `problem.raised`. `targets` are those
    that can be used. An outside monitor can poll `monitor_url`.
    """

    mode: ReportersMode
    reporters: Annotated[tuple[Reporter, ...], Meta(max_length=REPORTERS_MAX)]
    targets: TargetKinds
    obstacle: ReporterObstacle
    monitor_url: Text


@endpoint("GET /v1/reporters", "Show which hosts would report the CA's failure.", scope="uid")
class GetReporters(APIRequest[ReportersView], frozen=True, tag="get-reporters"):
    """Get the members that would report the CA's failure."""


@endpoint("POST /v1/reporters", "Choose whether members report the CA's failure.", scope="uid")
class SetReporters(APIRequest[ReportersView], frozen=True, tag="set-reporters"):
    """Choose whether members get the alert targets while the CA has no standby."""

    mode: ReportersMode
    operator: Text = ""
