"""Detect whether certmesh runs in a Docker or Podman container, and on what kind of network."""

import os
import re
from pathlib import Path

from broker.common import path_checks
from broker.common.sentences import Command, Sentence

MARKER_FILES = (Path("/.dockerenv"), Path("/run/.containerenv"))
INTERFACES = Path("/sys/class/net")
BRIDGE_NETWORK_WARNING = (
    "this container seems to be on a bridge network, where other machines cannot reach its address"
)
BRIDGE_NETWORK_HINT = Sentence(
    t"use host networking, or publish ports 7642 and 7643 and run: "
    t"{Command('certmesh config set node.addresses \'["HOST-ADDRESS"]\'')}"
)


def is_in_container() -> bool:
    """Return whether this is a Docker or Podman container. LXC behaves like a machine."""
    return os.environ.get("container") in {"docker", "oci", "podman"} or any(  # noqa: SIM112 (a lowercase convention)
        path_checks.exists(marker) for marker in MARKER_FILES
    )


def has_generated_hostname() -> bool:
    """Return whether the host name is a container ID, which changes with each new container."""
    return bool(re.fullmatch(r"[0-9a-f]{12}", os.uname().nodename)) and is_in_container()


def is_on_bridge_network() -> bool:
    """Return whether this is a container on a bridge network, with only veth interfaces."""
    try:
        interfaces = [path for path in INTERFACES.iterdir() if _is_ethernet_and_up(path)]
        return is_in_container() and bool(interfaces) and all(map(_is_veth, interfaces))
    except OSError:
        return False


def _is_ethernet_and_up(interface: Path) -> bool:
    return (
        path_checks.is_dir(interface)
        and (interface / "type").read_text().strip() == "1"  # ARPHRD_ETHER
        and (interface / "operstate").read_text().strip() != "down"
    )


def _is_veth(interface: Path) -> bool:
    is_linked = (interface / "iflink").read_text() != (interface / "ifindex").read_text()
    return is_linked and "DEVTYPE=" not in (interface / "uevent").read_text()  # unlike a VLAN
