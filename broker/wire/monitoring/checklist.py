"""Messages about the first steps of a new mesh, which the dashboard lists."""

from typing import Literal

from broker.wire.base import Reply, Request

FirstStep = Literal["service", "trust", "alerts", "copy"]


class GetChecklist(Request, frozen=True, tag="get-checklist"):
    """Ask which first steps are done."""


class ChecklistView(Reply, frozen=True, tag="checklist-view"):
    """Whether each step is done. It is empty if there is no reason to show them."""

    steps: dict[FirstStep, bool]


class DismissChecklist(Request, frozen=True, tag="dismiss-checklist"):
    """Stop showing the first steps on this node."""
