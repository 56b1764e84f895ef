"""Where a node reaches the root units that serve its host's sites."""

from typing import Literal

Job = Literal["inspect", "disconnect"]


def locate(deploy_socket: str, job: Job) -> str:
    """Return a unit's socket, given that of the same node's deployment helper."""
    return f"{deploy_socket.removesuffix('-deploy.sock')}-{job}.sock"
