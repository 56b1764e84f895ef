"""Install and remove the socket unit that holds the revocation check's port. Needs root."""

import ipaddress
from contextlib import suppress
from importlib import resources
from pathlib import Path

from broker.cli.node.system_tools import run_system_command
from broker.cli.service.install import build_set_unit_file_step
from broker.cli.service.unit import SystemdUnit
from broker.common import path_checks
from broker.common.settings.advertised_addresses import join_host_port, split_host_and_port

FIRST_UNPRIVILEGED_PORT = 1024


def get_file(node: SystemdUnit) -> Path:
    return node.file.with_name(f"{node.file.stem}-check.socket")


def update(node: SystemdUnit, address: str) -> None:
    """Hold `address` from the node's next start, or nothing if it is empty or unsuitable."""
    file = get_file(node)
    text = _render(node, address)
    if path_checks.exists(file) and file.read_text(encoding="utf-8") != text:
        remove(node)
    if text:
        build_set_unit_file_step(node, file, text).do()
        run_system_command(node.build_systemctl_command("enable", file.name))


def remove(node: SystemdUnit) -> None:
    file = get_file(node)
    run_system_command(node.build_systemctl_command("disable", "--now", file.name))
    build_set_unit_file_step(node, file, "").do()


def _render(node: SystemdUnit, address: str) -> str:
    if not _can_hold(address):
        return ""
    template = resources.files(__package__).joinpath("check.socket").read_text(encoding="utf-8")
    endpoint = join_host_port(*split_host_and_port(address))
    return template.format(home=node.home, address=endpoint, service=node.name)


def _can_hold(address: str) -> bool:
    """The node can edit its settings, so they must not gain it a privileged port or a directive."""
    with suppress(ValueError):
        host, port = split_host_and_port(address)
        ipaddress.ip_address(host)
        return "%" not in host and port >= FIRST_UNPRIVILEGED_PORT
    return False
