"""What the inspection of a host's sites finds. See `broker.common.proxy.inspection`."""

from typing import Annotated

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body
from broker.wire.monitoring.problems import ProblemCode

FINDINGS_MAX = 200
INSPECTED_MAX = 200
OPENINGS = frozenset({ProblemCode.CHECK_AVOIDABLE, ProblemCode.SITE_GUARD_UNSAFE})
"""The codes of the findings through which somebody who is not on a list can get in."""


class SiteFinding(Body, frozen=True, omit_defaults=True):
    """A fault of one site. `service` is empty if certmesh cannot tell whose site it is.

    `advice` says what to do. If a certmesh command on that host is the cure, `command` has it,
    without `sudo`, and `advice` is what comes first, if anything. `is_acceptable` marks a way to
    the application that `--backend-exposed` accepts, and `is_in_proxy` a fault that lasts until a
    proxy has loaded its cure.
    """

    code: ids.Text
    service: ids.Text
    detail: ids.Text
    advice: ids.Text = ""
    command: ids.Text = ""
    is_acceptable: bool = False
    is_in_proxy: bool = False


class Inspection(Body, frozen=True):
    """The findings, and the services whose proxy could be read. The others are not inspected.

    With `has_unloaded_change`, a running proxy may have another configuration than was read.
    """

    inspected: Annotated[tuple[ids.Text, ...], Meta(max_length=INSPECTED_MAX)] = ()
    findings: Annotated[tuple[SiteFinding, ...], Meta(max_length=FINDINGS_MAX)] = ()
    has_unloaded_change: bool = False
