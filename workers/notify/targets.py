"""Builds a sender for each configured target. Imported on first use to save memory."""

from collections.abc import Mapping
from typing import Protocol

import msgspec
from msgspec.structs import replace

from broker.common.display.hints import Shell
from broker.common.runtime.paths import Paths
from broker.common.settings.sections import NO_PROXY, NotifySettings, OutboundSettings
from broker.wire.monitoring.notifications import Notification
from workers.notify import commands
from workers.notify.mail import MailSender
from workers.notify.webhook import HTTPSender
from workers.shared.peers.abortable_sockets import OpenSockets


class Sender(Protocol):
    """Sends notifications to one target."""

    def deliver(self, notice: Notification, sockets: OpenSockets) -> str:
        """Send a notification, possibly blocking.

        Returns:
            A warning, or "" if there is none.

        Raises:
            NotificationSendError: The target did not accept the notification.
            MeshError: A local prerequisite, such as a secret file, is unusable.
        """
        ...


class _SenderForPeople(msgspec.Struct, frozen=True):
    """Sends commands that can be pasted. A webhook, which a program reads, gets the plain ones."""

    sender: Sender
    shell: Shell

    def deliver(self, notice: Notification, sockets: OpenSockets) -> str:
        return self.sender.deliver(commands.adapt(notice, self.shell), sockets)


def build_senders(
    notify: NotifySettings,
    paths: Paths,
    shared_files: Mapping[str, bytes] | None = None,
    outbound: OutboundSettings = NO_PROXY,
) -> dict[str, Sender]:
    """Return the senders by target name."""
    senders: dict[str, Sender] = {}
    for name, target in notify.targets.items():
        common = (replace(target, shared_files=shared_files or {}), paths, notify.timeout.seconds)
        senders[name] = (
            MailSender(*common) if target.kind == "smtp" else HTTPSender(*common, outbound)
        )
        if target.kind != "webhook":
            senders[name] = _SenderForPeople(senders[name], commands.find_shell(paths.home))
    return senders
