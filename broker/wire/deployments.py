"""What a node reports about the certificates that it deploys."""

from typing import Annotated, Literal

from msgspec import Meta

from broker.wire import ids
from broker.wire.base import Body

DEPLOYMENTS_MAX = 64
"""Limit on the service certificates of one node, so that a report always lists all of them."""

DeploymentStep = Literal["", "issue", "copy", "reload", "probe"]
"""The step at which a deployment failed, or empty.

`issue` obtains and stores the certificate, `copy` writes the service's files, `reload` makes the
service load them, and `probe` checks what its ports present.
"""


class DeploymentReport(Body, frozen=True):
    """The state of one service certificate on the node that deploys it.

    `serial` and `not_after` describe the certificate that is really deployed, which is not the
    newest one after a rollback. They are empty and null until there is one. `detail` says what
    needs attention, and is empty otherwise. `place` is the directory with the service's files, and
    `probes` are the ports that are checked.
    """

    label: ids.Host
    state: ids.ServedState
    step: DeploymentStep = ""
    detail: ids.Text = ""
    serial: ids.Hex = ""
    not_after: ids.UnixSeconds | None = None
    place: ids.Text = ""
    probes: Annotated[tuple[ids.Text, ...], Meta(max_length=8)] = ()


DeploymentReports = Annotated[tuple[DeploymentReport, ...], Meta(max_length=DEPLOYMENTS_MAX)]
