"""How errors name a service or a device, and the commands that manage it. Both are guest rows."""

import shlex
from typing import Literal

from broker.common.sentences import Command, Sentence
from broker.server.ledger.ledger import Ledger
from broker.server.ledger.rows import GuestRow

Action = Literal["show", "revoke", "add", "remove"]
_COMMANDS: dict[Action, tuple[str, str]] = {
    "show": ("cert show {service}@{host}", "device show {label}"),
    "revoke": ("cert revoke {service}@{host}", "device revoke {label}"),
    "add": ("cert grant {service}@{host} --name {name}", "device names {label} --add {name}"),
    "remove": (
        "cert grant {service}@{host} --remove-name {name}",
        "device names {label} --remove {name}",
    ),
}


def describe(ledger: Ledger, guest: GuestRow) -> str:
    host = get_host(ledger, guest)
    return f"service {guest.service} on {host}" if host else f"device {guest.label}"


def format_command(ledger: Ledger, guest: GuestRow, action: Action, name: str = "NAME") -> Sentence:
    return Command(f"certmesh {format_arguments(ledger, guest, action, name)}")


def format_arguments(ledger: Ledger, guest: GuestRow, action: Action, name: str = "NAME") -> str:
    host = get_host(ledger, guest)
    (for_service, for_device) = _COMMANDS[action]
    return (for_service if host else for_device).format(
        service=guest.service, host=host, label=guest.label, name=shlex.quote(name)
    )


def get_host(ledger: Ledger, guest: GuestRow) -> str:
    member = ledger.member(guest.host_id) if guest.is_service else None
    return member.host if member else ""
