"""Journal records about who may log in to the dashboard with a client certificate."""

from broker.wire.base import JournalRecord
from broker.wire.ids import Hex, Host, Text


class DashboardAccessGranted(JournalRecord, frozen=True, tag="dashboard.granted"):
    """An operator gave scopes to one client certificate of the guest `label`."""

    grant_id: Hex
    label: Host
    serial: Hex
    scopes: tuple[Text, ...]


class DashboardAccessWithdrawn(JournalRecord, frozen=True, tag="dashboard.withdrawn"):
    """A grant was permanently withdrawn.

    `recovered` is set if this repeats a withdrawal that a restore or a rollback had lost.
    """

    grant_id: Hex
    label: Host
    serial: Hex
    recovered: bool = False
